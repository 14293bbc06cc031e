//! An agent ships an instance's output to rsyslog over TLS.

use std::{
    fs::{self, File},
    path::Path,
    process::{Child, Command},
    time::Instant,
};

use palisade_test_support::{Need, skip};
use rcgen::{BasicConstraints, CertificateParams, CertifiedIssuer, IsCa, KeyPair};

use crate::support::{DEADLINE, Home, Replicas, agents::Agent, until};

const RSYSLOG: &str = "/usr/sbin/rsyslogd";

/// Prints what the test appends to a file.
const SPEC: &str = "
name: echo
stopGrace: 1s
task: {command: [tail, -n, '+1', -s, '0.1', -f, 'INPUT']}
resources: {cpumem: {memory-request: 16MiB}}
";

/// With the OpenSSL driver, because the GnuTLS driver searches for a prime at each start, which can take a minute on a busy machine.
const CONFIG: &str = r#"
global(workDirectory="DIR" defaultNetstreamDriverCAFile="DIR/ca.pem"
       defaultNetstreamDriverCertFile="DIR/cert.pem" defaultNetstreamDriverKeyFile="DIR/key.pem")
module(load="imtcp" streamDriver.name="ossl" streamDriver.mode="1" streamDriver.authMode="anon")
input(type="imtcp" address="127.0.0.1" port="PORT" ruleset="shipped")
template(name="fields" type="string" string="%hostname%|%app-name%|%procid%|%msgid%|%structured-data%|%msg%\n")
ruleset(name="shipped") { action(type="omfile" file="DIR/received" template="fields") }
*.* action(type="omfile" file="DIR/rsyslog.log")
"#;

struct Rsyslog(Child);

impl Rsyslog {
    fn configure(home: &Home, port: u16) {
        let mut ca = CertificateParams::default();
        ca.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
        ca.distinguished_name.push(rcgen::DnType::CommonName, "test CA");
        let ca = CertifiedIssuer::self_signed(ca, KeyPair::generate().unwrap()).unwrap();
        let (key, leaf) =
            (KeyPair::generate().unwrap(), CertificateParams::new(["127.0.0.1".to_owned()]));
        home.write("cert.pem", leaf.unwrap().signed_by(&key, &ca).unwrap().pem());
        home.write("key.pem", key.serialize_pem());
        home.write("ca.pem", ca.pem());
        let config = CONFIG.replace("PORT", &port.to_string());
        home.write("rsyslog.conf", config.replace("DIR", home.path().to_str().unwrap()));
    }

    /// Returns when it listens, so that the agent's pauses between attempts do not use up a deadline.
    fn start(home: &Home, port: u16) -> Self {
        let errors = File::create(home.path().join("rsyslog.err")).unwrap();
        let mut command = Command::new(RSYSLOG);
        command.args(["-n", "-iNONE", "-f"]).arg(home.path().join("rsyslog.conf"));
        let rsyslog = Self(command.stderr(errors).spawn().unwrap());

        let listener = format!(":{port:04X} 00000000:0000 0A");
        until("rsyslog listens", || {
            fs::read_to_string("/proc/net/tcp").unwrap().contains(&listener).then_some(())
        });
        rsyslog
    }
}

impl Drop for Rsyslog {
    fn drop(&mut self) {
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

/// Shows how far the output got.
fn evidence(home: &Home) -> String {
    let files = ["node/log-shipping.json", "rsyslog.err", "rsyslog.log", "received"]
        .map(|name| (name, fs::read_to_string(home.path().join(name)).ok()));
    let output = home.palisade(&["logs", "echo"]).stdout;
    let findings = home.palisade(&["doctor"]).stdout;
    format!("output {output:?}, {files:?}, findings {findings:?}")
}

#[test]
fn rsyslog_gets_every_line_despite_an_outage_and_a_restart_of_the_agent() {
    let driver = format!("/usr/lib/{}-linux-gnu/rsyslog/lmnsd_ossl.so", std::env::consts::ARCH);
    if !Path::new(RSYSLOG).exists() || !Path::new(&driver).exists() {
        return skip(Need::Program("rsyslog-openssl"));
    }
    let cluster = Replicas::start(1);
    let (home, port) = (&cluster.home, cluster.spare_ports().0);
    let run = |line: &str| home.palisade(&line.split(' ').collect::<Vec<_>>());
    let is_failing = || run("doctor -o json").stdout.contains("nodes.log-shipping-failing");
    let received = |text: &str| {
        let begin = Instant::now();
        until(&format!("rsyslog has {text}"), || {
            let all = fs::read_to_string(home.path().join("received")).unwrap_or_default();
            let found = all.lines().find(|line| line.ends_with(text)).map(str::to_owned);
            let is_late = found.is_none() && begin.elapsed() >= DEADLINE;
            assert!(!is_late, "rsyslog lacks {text}: {}", evidence(home));
            found
        })
    };
    Rsyslog::configure(home, port);
    let (rsyslog, agent) = (Rsyslog::start(home, port), Agent::start(&cluster));
    let input = home.write("input", "first\n");
    home.write("echo.yaml", SPEC.replace("INPUT", input.to_str().unwrap()));
    run("workload apply -f echo.yaml").ok();
    run(&format!("telemetry set logs --ship-logs syslog+tls://127.0.0.1:{port} --ship-ca ca.pem"))
        .ok();
    let first = received("|first");
    assert!(
        first.starts_with("node|echo|echo-1|stdout|[palisade@32473 workload=\"echo\" "),
        "{first}"
    );

    run("api-token create op --role operator --out op.token").ok();
    for change in ["set new --ship-logs off", "set logs --log-level info", "rm logs"] {
        run(&format!("telemetry {change} --api-token-file op.token")).ends(5);
    }

    drop(rsyslog);
    let mut input = File::options().append(true).open(input).unwrap();
    std::io::Write::write_all(&mut input, b"during the outage\n").unwrap();
    until("a finding", || is_failing().then_some(()));
    drop(agent);
    let (_rsyslog, _agent) = (Rsyslog::start(home, port), Agent::run(&cluster, "node", &[]));
    received("|during the outage");
    Agent::comes_back(&cluster);
    until("no finding", || (!is_failing()).then_some(()));
    run("workload rm echo").ok();
}
