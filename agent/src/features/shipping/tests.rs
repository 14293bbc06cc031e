//! The shipper, with logs in memory and receivers on loopback.

use std::{
    collections::{BTreeMap, VecDeque},
    io,
    sync::{
        Arc, Mutex,
        atomic::{AtomicBool, AtomicU64, Ordering},
    },
    time::Duration,
};

use futures::future::{BoxFuture, join};
use opentelemetry_proto::tonic::{
    collector::logs::v1::ExportLogsServiceRequest,
    common::v1::{AnyValue, any_value::Value},
};
use palisade_history_wire::logs::Position;
use prost::Message;
use tokio::{
    io::{AsyncBufReadExt, AsyncReadExt, AsyncWriteExt, BufReader},
    net::{TcpListener, TcpStream, UdpSocket},
};

use super::{
    Stats,
    queue::Queue,
    shipper::{RECEIVER_TIMEOUT, Shipper},
    sink::Sink,
    source::{Chunk, Source, cost},
    syslog::messages,
};
use crate::{
    driver::SecretValue,
    features::logs::{
        archive::{Kept, Owner},
        lines::Line,
    },
    port::{Rt, Runtime},
    system::TokioRuntime,
};

/// Ten seconds pass between two steps, so each lists, reads and saves.
struct Clock {
    real: Rt,
    seconds: AtomicU64,
    is_impatient: AtomicBool,
}

impl Runtime for Clock {
    fn now(&self) -> Duration {
        Duration::from_secs(self.seconds.load(Ordering::Relaxed))
    }

    fn wall_ms(&self) -> u64 {
        1_700_000_000_000
    }

    fn sleep(&self, duration: Duration) -> BoxFuture<'static, ()> {
        let is_cut = duration == RECEIVER_TIMEOUT && self.is_impatient.load(Ordering::Relaxed);
        self.real.sleep(if is_cut { Duration::from_millis(400) } else { duration })
    }

    fn spawn(&self, name: &'static str, task: BoxFuture<'static, ()>) {
        self.real.spawn(name, task);
    }

    fn random(&self) -> u64 {
        0
    }
}

fn kept(id: &str, is_live: bool) -> Kept {
    let (name, workload) = (format!("{id}-1"), id.to_owned());
    let owner =
        Owner { name, workload, app: "shop".into(), tenant: "acme".into(), ..Owner::default() };
    Kept { id: id.to_owned(), dir: id.into(), owner: Arc::new(owner), is_live }
}

fn line(text: &[u8]) -> Line {
    Line { at_ms: 1_700_000_000_050, text: text.to_vec(), ..Line::default() }
}

/// A position's offset is the index of a line. An id that starts with `gone` is that of a removed instance.
#[derive(Default)]
struct Memory(Mutex<BTreeMap<String, Vec<Line>>>);

impl Memory {
    fn write(&self, id: &str, lines: impl IntoIterator<Item = Line>) {
        self.0.lock().unwrap().entry(id.to_owned()).or_default().extend(lines);
    }
}

impl Source for Memory {
    fn list(&self) -> Vec<Kept> {
        self.0.lock().unwrap().keys().map(|id| kept(id, !id.starts_with("gone"))).collect()
    }

    fn end(&self, log: &Kept) -> io::Result<Position> {
        Ok(Position::new(0, self.0.lock().unwrap()[&log.id].len() as u64))
    }

    fn read(&self, log: &Kept, from: Position, bytes: usize) -> io::Result<Chunk> {
        let (all, mut total) = (self.0.lock().unwrap(), 0);
        let fits = |line: &&Line| {
            total += cost(line);
            total - cost(line) < bytes
        };
        let rest = &all[&log.id][from.offset as usize..];
        let lines: Vec<Line> = rest.iter().take_while(fits).cloned().collect();
        let end = Position::new(0, from.offset + lines.len() as u64);
        Ok(Chunk { has_more: lines.len() < rest.len(), end, lines })
    }
}

struct World {
    clock: Arc<Clock>,
    logs: Arc<Memory>,
    dir: tempfile::TempDir,
    stats: Stats,
}

impl World {
    fn new() -> Self {
        let real = TokioRuntime::shared();
        let clock = Arc::new(Clock { real, seconds: 0.into(), is_impatient: false.into() });
        let dir = tempfile::tempdir().unwrap();
        Self { clock, logs: Arc::default(), dir, stats: Stats::default() }
    }

    fn queue(&self) -> Queue {
        Queue::open(self.logs.clone(), self.dir.path().join("places")).unwrap()
    }

    fn shipper(&self, url: &str) -> Shipper {
        let rt: Rt = self.clock.clone();
        let secret = SecretValue::new(b"Bearer canary\n".to_vec());
        let mut to = super::Destination::default();
        to.headers.push("X-Scope-OrgID=a=b".to_owned());
        let sink = Sink::new(&rt, &url.parse().unwrap(), &to, Some(&secret), "node-a").unwrap();
        Shipper::new(rt, self.queue(), sink, url.to_owned(), self.stats.clone())
    }

    async fn step(&self, shipper: &mut Shipper) -> Duration {
        self.clock.seconds.fetch_add(10, Ordering::Relaxed);
        shipper.step().await
    }

    /// Lines shipped, lines rejected, and gaps.
    fn counts(&self) -> [u64; 3] {
        let counts = *self.stats.lock();
        [counts.lines, counts.rejected, counts.gaps]
    }
}

/// An HTTP server that follows a script, and then accepts requests of up to 4 KiB.
#[derive(Default)]
struct Collector {
    /// A status with more headers, and a body. An empty status never responds.
    script: Mutex<VecDeque<(&'static str, Vec<u8>)>>,
    accepted: Mutex<Vec<ExportLogsServiceRequest>>,
}

impl Collector {
    async fn start(rt: &Rt) -> (Arc<Self>, String) {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let url = format!("http://{}", listener.local_addr().unwrap());
        let collector = Arc::new(Self::default());
        let (serving, tasks) = (collector.clone(), rt.clone());
        let serve = async move {
            while let Ok((stream, _)) = listener.accept().await {
                tasks.spawn("request", Box::pin(serving.clone().respond(stream)));
            }
        };
        rt.spawn("collector", Box::pin(serve));
        (collector, url)
    }

    async fn respond(self: Arc<Self>, stream: TcpStream) {
        let (mut stream, mut head) = (BufReader::new(stream), String::new());
        while stream.read_line(&mut head).await.unwrap() > 2 {}
        assert!(
            head.starts_with("POST /v1/logs ") && head.contains("authorization: Bearer canary\r")
        );
        assert!(head.contains("x-scope-orgid: a=b\r"));
        let length = head.lines().find_map(|line| line.strip_prefix("content-length: "));
        let mut request = vec![0; length.map_or(0, |length| length.parse().unwrap())];
        stream.read_exact(&mut request).await.unwrap();
        let scripted = self.script.lock().unwrap().pop_front();
        let (status, body) = scripted.unwrap_or_else(|| {
            if request.is_empty() || request.windows(8).any(|part| part == b"unwanted") {
                return ("400 Bad", vec![]);
            } else if request.len() > 4096 {
                return ("413 Too Large", vec![]);
            }
            self.accepted
                .lock()
                .unwrap()
                .push(ExportLogsServiceRequest::decode(&*request).unwrap());
            ("200 OK", vec![])
        });
        if status.is_empty() {
            return std::future::pending().await;
        }
        let head = format!(
            "HTTP/1.1 {status}\r\nconnection: close\r\ncontent-length: {}\r\n\r\n",
            body.len()
        );
        // The client closes the connection on a body that is too long.
        let _ = stream.write_all(&[head.into_bytes(), body].concat()).await;
    }

    fn will(&self, status: &'static str, body: &[u8]) {
        self.script.lock().unwrap().push_back((status, body.to_vec()));
    }

    fn bodies(&self) -> Vec<String> {
        let all = self.accepted.lock().unwrap().clone().into_iter();
        let scopes = all.flat_map(|one| one.resource_logs).flat_map(|one| one.scope_logs);
        let records = scopes.flat_map(|one| one.log_records);
        records.map(|one| string(one.body)).collect()
    }
}

fn string(value: Option<AnyValue>) -> String {
    let Some(Value::StringValue(text)) = value.unwrap().value else { panic!("not a string") };
    text
}

#[tokio::test]
async fn lines_outlast_a_failing_receiver_and_a_restart() {
    let world = World::new();
    let (collector, url) = Collector::start(&world.clock.real).await;
    let mut shipper = world.shipper(&url);
    world.logs.write("web", [line(b"one"), line(b""), line(b"a\xffb")]);
    for (status, body, says) in [
        ("503 Busy\r\nretry-after: 120", vec![], "503"),
        ("401 No", b"bad token: Bearer canary".to_vec(), "--ship-auth-secret"),
        ("307 Moved\r\nlocation: /elsewhere", vec![], "307"),
        ("500 Oops", vec![b'x'; 8 << 20], "500"),
        ("200 OK", vec![b'x'; 8 << 20], "larger than 64 KiB"),
        ("200 OK\r\ncontent-type: text/html", vec![], "web page"),
        ("", vec![], "no response"),
    ] {
        collector.will(status, &body);
        world.clock.is_impatient.store(status.is_empty(), Ordering::Relaxed);
        let pause = world.step(&mut shipper).await;
        let failure = shipper.failure().unwrap();
        assert!(failure.contains(says) && !failure.contains("canary"), "SHIP-2: {failure}");
        assert_eq!(pause == Duration::from_secs(120), says == "503");
    }
    world.clock.is_impatient.store(false, Ordering::Relaxed);
    assert_eq!((world.counts(), world.stats.lock().failures), ([0; 3], 7));
    let mut shipper = world.shipper(&url);
    world.step(&mut shipper).await;
    world.logs.write("web", [line(b"two")]);
    let mut shipper = world.shipper(&url);
    world.step(&mut shipper).await;
    assert_eq!(collector.bodies(), ["one", "", "a\u{fffd}b", "two"], "SHIP-1");
    assert_eq!((shipper.failure(), shipper.recent_drop(), world.counts()), (None, None, [4, 0, 0]));
    let resource = collector.accepted.lock().unwrap()[0].resource_logs[0].resource.clone();
    let attributes = resource.unwrap().attributes.into_iter();
    let pairs: Vec<_> =
        attributes.map(|one| format!("{}={}", one.key, string(one.value))).collect();
    for pair in ["tenant=acme", "app=shop", "workload=web", "instance=web-1", "node=node-a"] {
        assert!(pairs.contains(&format!("palisade.{pair}")), "{pairs:?}");
    }
}

#[tokio::test]
async fn only_lines_that_the_receiver_will_never_take_are_dropped() {
    let world = World::new();
    let (collector, url) = Collector::start(&world.clock.real).await;
    let mut shipper = world.shipper(&url);
    world.logs.write("web", [line(b"one"), line(b"unwanted"), line(b"two")]);
    // As a TLS port responds to plain HTTP, with or without lines.
    (0..2).for_each(|_| collector.will("400 Bad", b""));
    world.step(&mut shipper).await;
    assert!(shipper.failure().unwrap().contains("expects https") && world.counts() == [0; 3]);
    world.step(&mut shipper).await;
    assert_eq!((shipper.failure(), world.counts()), (None, [2, 1, 0]));
    assert_eq!(collector.bodies()[1..], ["two", "one"]);
    let accepted = std::mem::take(&mut *collector.accepted.lock().unwrap());
    let time =
        |at: usize| accepted[at].resource_logs[0].scope_logs[0].log_records[0].time_unix_nano;
    assert_eq!(time(1) - time(2), 2, "lines of one millisecond keep their order");
    world.logs.write("web", [line(b"three"), line(b"four")]);
    // partial_success { rejected_log_records: 1 }
    collector.will("200 OK", &[0x0a, 2, 0x08, 1]);
    world.step(&mut shipper).await;
    assert_eq!(world.counts(), [3, 2, 0]);
    let sizes = [3000, 3001, 5000, 3002];
    world.logs.write("web", sizes.map(|size| line(&vec![b'x'; size])));
    while world.step(&mut shipper).await.is_zero() {}
    assert_eq!(collector.bodies().iter().map(String::len).collect::<Vec<_>>(), [3000, 3001, 3002]);
    assert_eq!(world.counts(), [6, 3, 0]);
    assert!(shipper.recent_drop().unwrap().contains("rejected"));
    world.clock.seconds.fetch_add(600, Ordering::Relaxed);
    assert_eq!(shipper.recent_drop(), None);
}

#[tokio::test]
async fn output_that_is_deleted_before_it_is_shipped_is_counted_once() {
    let world = World::new();
    let (collector, url) = Collector::start(&world.clock.real).await;
    let mut shipper = world.shipper(&url);
    let after_gap = || Line { is_after_gap: true, ..line(b"x") };
    world.logs.write("web", [after_gap()]);
    world.logs.write("gone-shipped", [line(b"x")]);
    world.step(&mut shipper).await;
    assert_eq!(world.counts(), [2, 0, 0], "what was deleted before shipping began is no gap");
    world.logs.write("web", [after_gap()]);
    world.logs.write("gone-unshipped", [line(b"x")]);
    collector.will("503 Busy", b"");
    world.step(&mut shipper).await;
    world.logs.0.lock().unwrap().retain(|id, _| id == "web");
    world.step(&mut shipper).await;
    world.step(&mut shipper).await;
    assert_eq!(world.counts(), [3, 0, 2]);
    assert!(shipper.recent_drop().unwrap().contains("deleted"));
}

#[test]
fn noisy_logs_do_not_delay_a_quiet_one() {
    let world = World::new();
    for noisy in 0..8 {
        world.logs.write(&format!("noisy-{noisy}"), vec![line(&[b'x'; 896]); 500]);
    }
    world.logs.write("quiet", [line(b"hello")]);
    let (mut queue, mut lines) = (world.queue(), BTreeMap::new());
    // A batch has space for four shares.
    for _ in 0..3 {
        let batch = queue.take(Duration::ZERO, 64 << 10);
        assert!(batch.has_more && batch.bytes() < 80 << 10);
        for (log, part) in batch.parts {
            lines.entry(log.id.clone()).or_insert(part.len());
        }
    }
    assert_eq!(lines.into_values().collect::<Vec<_>>(), [16, 16, 16, 16, 16, 16, 16, 16, 1]);
}

#[test]
fn a_damaged_place_or_a_shortened_log_does_not_stop_shipping() {
    let world = World::new();
    world.logs.write("web", vec![line(b"x"); 3]);
    std::fs::write(world.dir.path().join("places"), b"{\"web\":").unwrap();
    let mut queue = world.queue();
    assert_eq!(queue.take(Duration::ZERO, 4096).lines(), 3);
    queue.confirm();
    queue.save().unwrap();
    world.logs.0.lock().unwrap().get_mut("web").unwrap().truncate(1);
    let mut queue = world.queue();
    world.logs.write("web", [line(b"after the power cut")]);
    assert_eq!(queue.take(Duration::ZERO, 4096).lines(), 1);
}

const HEAD: &str = "<14>1 2023-11-14T22:13:20.050000Z node-a web web-1 stdout [palisade@32473 tenant=\"acme\" \
                    app=\"shop\" workload=\"web\" instance=\"web-1\" id=\"web\" node=\"node-a\"";

#[test]
fn syslog_messages_escape_names_and_split_long_lines_between_characters() {
    let text = |message: &Vec<u8>| String::from_utf8(message.clone()).unwrap();
    let odd = messages(&kept("a \"]\\\n", true), &[line(b"x")], "", 2048);
    assert!(text(&odd[0]).contains(r#"Z - a_"]\_ a_"]\_-1 stdout ["#), "{}", text(&odd[0]));
    assert!(text(&odd[0]).ends_with(r#" id="a_\"\]\\_"] x"#), "{}", text(&odd[0]));
    let long = "€".repeat(2000);
    let all = messages(&kept("web", true), &[line(long.as_bytes())], "node-a", 2048);
    let (last, first) = all.split_last().unwrap();
    let body =
        |message, more| text(message).strip_prefix(&format!("{HEAD}{more}] ")).unwrap().to_owned();
    let joined: String = first.iter().map(|one| body(one, " partial=\"true\"")).collect();
    assert!(joined + &body(last, "") == long && all.iter().all(|one| one.len() <= 2048));
}

#[tokio::test]
async fn syslog_lines_count_as_shipped_only_when_the_receiver_has_read_them() {
    let world = World::new();
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let mut shipper = world.shipper(&format!("syslog+tcp://{}", listener.local_addr().unwrap()));
    world.logs.write("web", [line(b"one")]);
    let accept = async || listener.accept().await.unwrap().0;
    let dies = async { accept().await.read_exact(&mut [0; 5]).await.unwrap() };
    join(world.step(&mut shipper), dies).await;
    assert!(shipper.failure().is_some());
    let talks = async {
        let mut stream = accept().await;
        stream.write_all(b"HTTP/1.1 400 Bad Request\r\n").await.unwrap();
        stream
    };
    join(world.step(&mut shipper), talks).await;
    assert!(shipper.failure().unwrap().contains("it sent data"));
    world.clock.is_impatient.store(true, Ordering::Relaxed);
    join(world.step(&mut shipper), accept()).await;
    assert!(shipper.failure().unwrap().contains("no response") && world.counts() == [0; 3]);
    world.clock.is_impatient.store(false, Ordering::Relaxed);
    let mut received = String::new();
    let reads = async { accept().await.read_to_string(&mut received).await.unwrap() };
    join(world.step(&mut shipper), reads).await;
    assert_eq!(received, format!("{} {HEAD}] one", HEAD.len() + 5), "SHIP-1");
    assert_eq!((shipper.failure(), world.counts()), (None, [1, 0, 0]));
}

#[tokio::test]
async fn a_datagram_holds_one_message() {
    let world = World::new();
    let socket = UdpSocket::bind("127.0.0.1:0").await.unwrap();
    let mut shipper = world.shipper(&format!("syslog+udp://{}", socket.local_addr().unwrap()));
    world.logs.write("web", [line(b"one"), line(b"two")]);
    world.step(&mut shipper).await;
    let mut datagram = [0; 2048];
    let length = socket.recv(&mut datagram).await.unwrap();
    assert_eq!(datagram[..length], *format!("{HEAD}] one").as_bytes());
}

#[tokio::test]
async fn the_close_of_a_proxy_does_not_confirm_syslog_lines() {
    let world = World::new();
    let own = rcgen::generate_simple_self_signed(["127.0.0.1".to_owned()]).unwrap();
    let key = rustls_pki_types::PrivateKeyDer::Pkcs8(own.signing_key.serialize_der().into());
    let provider = Arc::new(rustls::crypto::ring::default_provider());
    let server = rustls::ServerConfig::builder_with_provider(provider);
    let server = server.with_safe_default_protocol_versions().unwrap().with_no_client_auth();
    let server = server.with_single_cert(vec![own.cert.der().clone()], key).unwrap();
    let acceptor = tokio_rustls::TlsAcceptor::from(Arc::new(server));
    world.logs.write("web", [line(b"one")]);
    // The first receiver is gone after its connection has ended. Neither sends the closing message of TLS.
    for (connections, shipped) in [(1, 0), (2, 1)] {
        let listener = TcpListener::bind(palisade_test_support::address()).await.unwrap();
        let url = format!("syslog+tls://{}", listener.local_addr().unwrap());
        let tls = palisade_https::tls(palisade_https::roots(own.cert.pem().as_bytes())).unwrap();
        let rt: Rt = world.clock.clone();
        let mut syslog = super::syslog::Syslog::new(&rt, &url.parse().unwrap(), tls, "node-a");
        syslog.is_proxied = true;
        let sink = Sink::Syslog(Box::new(syslog));
        let mut shipper = Shipper::new(rt, world.queue(), sink, url, world.stats.clone());
        let receives = async {
            for _ in 0..connections {
                let mut stream = acceptor.accept(listener.accept().await.unwrap().0).await.unwrap();
                stream.read_to_end(&mut Vec::new()).await.unwrap();
                assert!(
                    stream.get_ref().0.try_read(&mut [0]).is_err(),
                    "a proxy would close at once"
                );
            }
            drop(listener);
        };
        join(world.step(&mut shipper), receives).await;
        assert_eq!(world.counts(), [shipped, 0, 0], "SHIP-1");
    }
}
