//! The file and syslog sinks, against real files and sockets.

use std::{
    fs,
    io::Read,
    net::{TcpListener, UdpSocket},
    os::unix::{fs::MetadataExt, net::UnixDatagram},
};

use palisade_client::edge;
use palisade_state::{audit::AuditRecord, command::AuditDraft};
use serde_json::{Value, json};

use super::*;
use crate::replica::config::audit::SyslogAddress;

const ACTOR: &str = "two\nlines \"é\"";

fn batch(seqs: &[u64]) -> AuditBatch {
    let record = |seq: &u64| AuditRecord {
        seq: *seq,
        at_ms: 1_700_000_000_000,
        body: Some(AuditDraft { actor: ACTOR.into(), ..AuditDraft::default() }),
        ..AuditRecord::default()
    };
    AuditBatch { cluster: "cl_1".into(), missing: None, records: seqs.iter().map(record).collect() }
}

fn lines(path: &Path) -> Vec<Value> {
    let parse = |line: &str| serde_json::from_str(line).unwrap_or_else(|_| json!({"seq": line}));
    fs::read_to_string(path).unwrap().lines().map(parse).collect()
}

fn seqs(path: &Path) -> Value {
    lines(path).iter().map(|line| line["seq"].clone()).collect()
}

#[tokio::test]
async fn the_file_survives_rotation_truncation_and_a_cut_line() {
    let dir = tempfile::tempdir().unwrap();
    let (path, rotated) = (dir.path().join("log/audit"), dir.path().join("log/audit.1"));
    let sink = FileSink::new(path.clone());
    sink.write(&AuditBatch { missing: Some((1, 2)), ..batch(&[3]) }).await.unwrap();
    let first = lines(&path);
    assert_eq!(first[0], json!({"type": "missing", "cluster": "cl_1", "from": 1, "to": 2}));
    assert_eq!((&first[1]["type"], &first[1]["actor"]), (&json!("record"), &json!(ACTOR)));
    assert_eq!(fs::metadata(&path).unwrap().mode() & 0o777, 0o600);
    fs::rename(&path, &rotated).unwrap();
    sink.write(&batch(&[4, 5])).await.unwrap();
    assert_eq!((seqs(&path), lines(&rotated)), (json!([4, 5]), first));
    fs::write(&path, "").unwrap();
    sink.write(&batch(&[6])).await.unwrap();
    assert_eq!(seqs(&path), json!([6]));
    fs::write(&path, "{\"ty").unwrap();
    sink.write(&batch(&[7])).await.unwrap();
    assert_eq!(seqs(&path), json!(["{\"ty", 7]));
    let error = FileSink::new(path.join("below")).write(&batch(&[8])).await.unwrap_err();
    assert!(error.detail.contains("cannot write") && error.detail.contains("below"), "{error}");
}

#[track_caller]
fn is_message(bytes: &[u8], start: &str, seq: u64) {
    let text = std::str::from_utf8(bytes).unwrap();
    assert!(text.starts_with(start) && text.contains(" - - {") == start.contains(">1 "), "{text}");
    let record: Value = serde_json::from_str(&text[text.find('{').unwrap()..]).unwrap();
    assert_eq!((&record["seq"], &record["actor"]), (&json!(seq), &json!(ACTOR)));
}

#[tokio::test]
async fn syslog_gets_one_message_for_each_record_and_a_missing_server_is_an_error() {
    const REMOTE: &str = "<86>1 2023-11-14T22:13:20.000Z ";
    let (dir, mut buffer) = (tempfile::tempdir().unwrap(), [0; 2048]);
    let path = dir.path().join("log");
    let socket = UnixDatagram::bind(&path).unwrap();
    let udp = UdpSocket::bind("127.0.0.1:0").unwrap();
    let tcp = TcpListener::bind("127.0.0.1:0").unwrap();
    let sinks = [
        SyslogSink::new(SyslogAddress::Socket(path.clone()), 16),
        SyslogSink::new(SyslogAddress::Udp(udp.local_addr().unwrap().to_string()), 10),
        SyslogSink::new(SyslogAddress::Tcp(tcp.local_addr().unwrap().to_string()), 10),
    ];
    let send = async {
        for sink in &sinks {
            sink.write(&batch(&[1, 2])).await.unwrap();
        }
    };
    let receive = edge::blocking(move || {
        let mut text = String::new();
        tcp.accept().unwrap().0.read_to_string(&mut text).unwrap();
        text
    });
    let stream = futures::join!(send, receive).1.unwrap();
    assert_eq!(stream.matches('\n').count(), 2, "{stream}");
    for (seq, line) in (1..).zip(stream.lines()) {
        is_message(line.as_bytes(), REMOTE, seq);
        let length = socket.recv(&mut buffer).unwrap();
        is_message(&buffer[..length], "<134>palisade-audit[", seq);
        let length = udp.recv(&mut buffer).unwrap();
        is_message(&buffer[..length], REMOTE, seq);
    }
    fs::remove_file(path).unwrap();
    let error = sinks[0].write(&batch(&[3])).await.unwrap_err();
    assert!(error.detail.contains("cannot send to syslog at /"), "{error}");
}

#[test]
fn invalid_settings_are_named() {
    let check = |text: &str| toml::from_str::<AuditConfig>(text).unwrap().check();
    for address in ["/dev/log", "udp://logs:514", "tcp://[::1]:601"] {
        check(&format!("syslog = {address:?}\nsyslogFacility = \"local3\"")).unwrap();
    }
    for address in ["", "logs:514", "udp://logs", "tls://logs:6514", "tcp://:1"] {
        assert!(check(&format!("syslog = {address:?}")).unwrap_err().starts_with("syslog must"));
    }
    assert!(check("syslogFacility = \"mine\"").unwrap_err().starts_with("syslogFacility"));
    assert!(check("file = \"\"").unwrap_err().starts_with("file"));
}
