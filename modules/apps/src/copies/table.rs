//! What each kind of copy keeps, drops, rewrites or refuses of a spec, path by path.
//!
//! A test fails on a path of the schema that is in neither [`RULES`] nor [`KEPT`]. In a path, `*` stands for each entry of
//! a list or a map, and `/task` also stands for each init task and sidecar.

use palisade_workloads::spec::WorkloadSpec;
use serde_json::Value;

use self::{
    Case::{Cloned, Confined, Preview, Staging, Test, Without},
    Rule::{Drop, DropIf, Refuse, Rewrite, RewriteSpec},
};
use super::{Rewriter, checks, limits, rewrites};
use crate::clones::Permit::{self, Network, Node, Ports, Routes};

/// When a rule applies. One app can be in several cases, such as a clone that expires.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Case {
    /// The stored document of a preview.
    Preview,
    /// The stored document of any other copy. Its rewrites change only what the original has too.
    Staging,
    /// The stored document of a clone, including one that tests a backup.
    Cloned,
    /// Each resolved spec of a clone.
    Confined,
    /// Each resolved spec of a clone that tests a backup.
    Test,
    /// Each resolved spec of a clone that lacks this permit. `Network` also applies to a copy with production's credentials.
    Without(Permit),
}

/// What a copy does with the settings at some paths.
#[derive(Clone, Copy)]
pub(crate) enum Rule {
    Drop,
    DropIf(fn(&Value) -> bool),
    /// Gets each value at the paths.
    Rewrite(fn(&mut Rewriter<'_>, &mut Value)),
    /// Gets the whole spec, because the settings depend on each other or may be absent.
    RewriteSpec(fn(&mut Rewriter<'_>, &mut Value)),
    /// No rewrite makes the settings safe. Gets the whole spec, and says what is wrong with it.
    Refuse(fn(&WorkloadSpec) -> Option<String>),
}

/// The rules, in the order in which they apply. A copy keeps a path for which none of its cases has a rule.
#[rustfmt::skip]
pub(crate) const RULES: &[(&[Case], Rule, &str)] = &[
    // Data that is thrown away needs no standby, no undo and no backup.
    (&[Preview, Cloned], Drop, "/failover /minVolumeSize /snapshots"),
    (&[Preview, Cloned], RewriteSpec(rewrites::no_backups), "/backup"),
    // It would let the copy preempt production.
    (&[Preview, Cloned], DropIf(|priority| priority.as_i64() > Some(0)), "/priority"),
    // It would hand a route over to production, or take one from it.
    (&[Preview, Cloned], Drop, "/routes/*/moveTo"),
    // A proxy that watches the engine would take the container for one of production's backends.
    (&[Preview, Cloned], Drop, "/task/container/labels"),
    (&[Preview, Staging, Confined], Rewrite(rewrites::no_container_names), "/labels"),

    // A port, a host and the data outside an app have one owner.
    (&[Preview, Staging], RewriteSpec(rewrites::own_ports),
        "/ports/*/port /routes/*/tcp /health/http/port /health/tcp/port"),
    (&[Preview, Staging], Rewrite(rewrites::own_route_host), "/routes/*/host"),
    (&[Preview, Staging], Rewrite(rewrites::own_hosts_in_texts),
        "/routes /health /networks /task/command /task/args /task/env /task/files \
         /task/container/postStart /task/container/preStop"),
    (&[Preview, Staging], RewriteSpec(rewrites::own_data),
        "/task/mounts/*/hostPath /task/mounts/*/remote /task/mounts/*/volume /task/mounts/*/shared"),

    // A test needs no host, and would use up the certificates that a domain may order.
    (&[Test], Drop, "/routes"),
    (&[Without(Ports)], Rewrite(limits::no_tcp_routes), "/routes"),
    (&[Without(Routes)], RewriteSpec(limits::password), "/routes/*/basicAuth"),
    (&[Confined], RewriteSpec(limits::own_networks),
        "/networks/*/name /networks/*/external /networks/*/unlisted"),
    (&[Without(Network)], RewriteSpec(limits::closed_networks), "/networks/*/internal"),
    (&[Without(Ports)], RewriteSpec(limits::closed_ports),
        "/ports/*/publish /ports/*/private /ports/*/address"),

    // These reach the node, and through it whatever runs there.
    (&[Preview, Without(Node)], Refuse(checks::controls_node), "/task"),
    (&[Preview], Refuse(checks::host_path), "/task/mounts/*/hostPath"),

    (&[Without(Network)], Refuse(checks::open_network), "/network /task/container/noNetwork"),
    (&[Preview, Without(Network)], Refuse(checks::outside_service),
        "/requires/*/name /requires/*/from"),
    (&[Without(Ports)], Refuse(checks::open_port), "/ports /task/container/hostNetwork"),
];

/// The fields that have no rule of their own, after the path of their parent. The third line has those that only a
/// scheduled step has.
#[cfg(test)]
pub(crate) const KEPT: &str = "
    : contributes count drainTimeout driver exemptions maxRestarts mode name pool provides receives
    : resources shutdownDelay stopGrace stopSignal tenant wanted workload
    : after afterAny approvals cleanup exclusive interruptible retries retryDelay slot timeout workspace attach/stdin
    : forEach forEach/output retryOn
    /app: digest links name service
    /autoscale: cpu max min requests scaleDownDelay
    /backup: after before consistency enabled schedule store timeZone timeout volumes
    /backup/keep: daily hourly last monthly weekly
    /credentials: issue revoke
    /disconnect: exclusive keep replaceAfter stopAfter
    /discovery: includeUnhealthy
    /disruptionBudget: maxUnavailable minAvailable
    /failover: maxLag size
    /health: healthyThreshold interval restartAfter startPeriod timeout unhealthyThreshold
    /health: exec/command http/headers http/path http/tls
    /networks/*: aliases
    /placement: constraints excludes includes labels limit spread strategy
    /placement/affinity/*: awayFrom by near nodes preferred
    /ports/*: containerPort fromImage name protocol
    /reload: command signal
    /requires/*: credential file local
    /restart: backoffInitial backoffMax crashLoopThreshold crashLoopWindow mode
    /routes/*: addSlash allow backendTls compress http2 maintenance maintenancePage path port
    /routes/*: responseHeaders sticky stripPath tls
    /routes/*/basicAuth: secret stripHeader
    /routes/*/forwardAuth: copyHeaders path route
    /routes/*/redirect: keepPath status to
    /task: expand image name resources secrets user workingDir build/command build/timeout
    /task/container: capAdd capDrop dns dnsOptions dnsSearch domainName extraHosts freshOnRestart
    /task/container: groupAdd hostname imageHealthCheck init keepImageVolumes kvm pidsLimit
    /task/container: portVariables pull pullSecret/secret readOnly runtime securityOpt shmSize
    /task/container: devices hostIpc hostPid nodeTimeZone privileged
    /task/container: stdinOpen sysctls tmpfs tty ulimits/*/hard ulimits/*/soft unsetEnv
    /task/container/deviceRequests/*: capabilities count driver ids options
    /task/container/postStart/*: command env privileged user workingDir
    /task/container/preStop/*: command env privileged user workingDir
    /task/env/*: secret
    /task/files/*: content expand gid mode secret uid
    /task/identity/*: audience env ttl
    /task/mounts/*: fromImage overlap path readOnly seed subpath
    /task/fileVolumes/*: name overlap readOnly
    /task/mounts/*/remote: driver name options secretOptions/*/secret
    /update: autoRevert canary canaryTraffic healthDeadline manualPromote maxSurge maxUnavailable
    /update: minHealthy order strategy waveSize
";
