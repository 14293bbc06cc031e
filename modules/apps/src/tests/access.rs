//! `IAM-13`: what each field of a document reaches: a node, another app, or only its own.

use std::collections::BTreeSet;

use palisade_node_config::reach::Kind::{
    self, Gateway, Labels, OtherUser, Privilege, Process, RemoteVolume, Root, Socket,
};
use palisade_workloads::{
    apps::{
        Desired,
        access::{Need, needs, node_access},
    },
    spec::WorkloadSpec,
};
use schemars::SchemaGenerator;
use serde_json::{Value, json};

use crate::document::Document;

/// Fields that reach a node, each with a task that uses it, and how far that reaches.
#[rustfmt::skip]
const NODE: [(&str, &str, Kind); 21] = [
    ("ContainerSpec: capAdd", r#"{"container": {"capAdd": ["NET_ADMIN"]}}"#, Privilege),
    ("ContainerSpec: devices", r#"{"container": {"devices": ["/dev/fuse"]}}"#, Privilege),
    ("ContainerSpec: hostIpc", r#"{"container": {"hostIpc": true}}"#, Privilege),
    ("ContainerSpec: hostNetwork", r#"{"container": {"hostNetwork": true}}"#, Privilege),
    ("ContainerSpec: hostPid", r#"{"container": {"hostPid": true}}"#, Privilege),
    ("ContainerSpec: privileged", r#"{"container": {"privileged": true}}"#, Privilege),
    ("ContainerSpec: runtime", r#"{"container": {"runtime": "nvidia"}}"#, Privilege),
    ("ContainerSpec: securityOpt", r#"{"container": {"securityOpt": ["seccomp=unconfined"]}}"#, Privilege),
    ("ContainerSpec: sysctls", r#"{"container": {"sysctls": {"kernel.msgmax": "1"}}}"#, Privilege),
    ("ContainerSpec: ulimits", r#"{"container": {"ulimits": {"rtprio": 5}}}"#, Privilege),
    ("ContainerSpec: deviceRequests \n DeviceRequest: capabilities count driver ids options",
        r#"{"container": {"deviceRequests": [{"capabilities": ["gpu"]}]}}"#, Privilege),
    ("ContainerSpec: postStart \n LifecycleHook: privileged",
        r#"{"container": {"postStart": [{"command": ["x"], "privileged": true}]}}"#, Privilege),
    ("ContainerSpec: preStop",
        r#"{"container": {"preStop": [{"command": ["x"], "privileged": true}]}}"#, Privilege),
    ("LifecycleHook: user", r#"{"container": {"preStop": [{"command": ["x"], "user": "0"}]}}"#, OtherUser),
    ("ContainerSpec: groupAdd", r#"{"container": {"groupAdd": ["0"]}}"#, OtherUser),
    ("ContainerSpec: labels", r#"{"container": {"labels": {"proxy": "on"}}}"#, Labels),
    ("ContainerSpec: extraHosts", r#"{"container": {"extraHosts": {"node": "host-gateway"}}}"#, Gateway),
    ("MountSpec: hostPath", r#"{"mounts": [{"hostPath": "/run/docker.sock", "path": "/a"}]}"#, Socket),
    ("MountSpec: remote \n RemoteVolume: driver name options",
        r#"{"mounts": [{"remote": {"driver": "nas", "name": "a"}, "path": "/a"}]}"#, RemoteVolume),
    ("WorkloadSpec: driver", r#"{"command": ["x"]}"#, Process),
    ("TaskSpec: user \n CompanionSpec: user", r#"{"command": ["x"], "user": "0:0"}"#, Root),
];

/// Fields that can reach another app, or hold those of [`NODE`]. `needs` or the admission of a deploy checks them.
const CHECKED: &str = "
    AppDocument: network schedules steps volumes workloads
    AppMember: digest links name service
    AppStep: spec
    AppVolume: external name volume
    BasicAuthSpec: secret
    CompanionSpec: args command container env expand files identity mounts
    ContainerSpec: dns noNetwork pullSecret
    FileEntry: content expand secret
    ForwardAuthSpec: route
    HealthSpec: http tcp
    MountSpec: readOnly shared volume
    NetworkEntry: name
    PipelineSpec: name steps tenant
    PipelineStep: app exemptions name network requires resources task
    PortSpec: port
    RemoteVolume: secretOptions
    Requirement: from name
    RouteSpec: basicAuth forwardAuth host path tcp
    SecretOption: secret
    SecretRef: secret
    TaskSpec: args build command container env expand files identity mounts secrets
    WorkloadSpec: app contributes health init name network ports priority provides receives
    WorkloadSpec: exemptions requires resources routes sidecars task tenant workload
";

/// Fields that name what all apps of a tenant may use. Any app can use an upload by its digest.
const SHARED: &str = "
    AffinityRule: awayFrom near
    CompanionSpec: image
    MountSpec: seed
    PipelineSpec: priority slots
    PipelineStep: pool slot
    TaskSpec: image
    VolumeBackupSpec: store
    WorkloadSpec: pool
";

/// Fields that affect only the app itself.
const OWN: &str = "
    AffinityRule: by nodes preferred
    AppDocument: absent after together
    AppStep: onlyIn retries timeout
    AppVolume: files
    AttachSpec: stdin
    AutoscaleSpec: cpu max min requests scaleDownDelay
    BasicAuthSpec: stripHeader
    BuildSpec: command timeout
    CompanionSpec: fileVolumes name resources workingDir
    ContainerSpec: capDrop dnsOptions dnsSearch domainName freshOnRestart hostname
    ContainerSpec: imageHealthCheck init keepImageVolumes pidsLimit portVariables pull readOnly
    ContainerSpec: kvm nodeTimeZone shmSize stdinOpen tmpfs tty unsetEnv
    CredentialsSpec: issue revoke
    DisconnectSpec: exclusive keep replaceAfter stopAfter
    DiscoverySpec: includeUnhealthy
    DisruptionBudget: maxUnavailable minAvailable
    ExecProbe: command
    FailoverSpec: maxLag size
    FileEntry: gid mode uid
    ForwardAuthSpec: copyHeaders path
    HealthSpec: exec healthyThreshold interval restartAfter startPeriod timeout unhealthyThreshold
    FileVolume: name overlap readOnly
    TaskSpec: fileVolumes
    HttpProbe: headers path port tls
    IdentityTokenSpec: audience env ttl
    LifecycleHook: command env workingDir
    MountSpec: fromImage overlap path subpath
    NetworkEntry: aliases external internal unlisted
    PipelineOutputItems: output
    PipelineSpec: deadline reason schedule template
    PipelineStep: after afterAny approvals attach cleanup count exclusive networks placement retries
    PipelineStep: forEach interruptible retryDelay retryOn stopGrace timeout workspace
    PlacementSpec: affinity constraints excludes includes labels limit spread strategy
    PortSpec: address containerPort fromImage name private protocol publish
    RedirectSpec: keepPath status to
    Reload: command signal
    Requirement: credential file local
    RestartSpec: backoffInitial backoffMax crashLoopThreshold crashLoopWindow mode
    RouteSpec: allow backendTls compress http2 maintenance maintenancePage moveTo port redirect
    RouteSpec: addSlash responseHeaders sticky stripPath tls
    ScheduleSpec: cron missed overlap timeZone
    TaskSpec: workingDir
    TcpProbe: port
    Ulimit: hard soft
    UpdateSpec: autoRevert canary canaryTraffic healthDeadline manualPromote maxSurge maxUnavailable
    UpdateSpec: minHealthy order strategy waveSize
    VolumeBackupRetention: daily hourly last monthly weekly
    VolumeBackupSpec: after before consistency enabled keep schedule timeZone timeout volumes
    WorkloadSpec: autoscale backup count credentials disconnect discovery disruptionBudget
    WorkloadSpec: drainTimeout failover labels maxRestarts mode networks placement reload restart
    WorkloadSpec: minVolumeSize shutdownDelay snapshots stopGrace stopSignal update wanted
";

/// Adds the fields of a type and of its variants, as `Type.field`.
fn add_fields(type_name: &str, schema: &Value, fields: &mut BTreeSet<String>) {
    for (field, _) in schema["properties"].as_object().into_iter().flatten() {
        fields.insert(format!("{type_name}.{field}"));
    }
    for keyword in ["allOf", "anyOf", "oneOf"] {
        for variant in schema[keyword].as_array().into_iter().flatten() {
            add_fields(type_name, variant, fields);
        }
    }
}

#[test]
fn every_field_of_a_document_is_classified() {
    let mut generator = SchemaGenerator::default();
    generator.subschema_for::<Document>();
    let mut fields = BTreeSet::new();
    for (type_name, schema) in generator.definitions() {
        add_fields(type_name, schema, &mut fields);
    }

    let tables = NODE.iter().map(|(fields, ..)| *fields).chain([CHECKED, SHARED, OWN]);
    for line in tables.flat_map(|table| table.trim().lines()) {
        let (type_name, names) = line.trim().split_once(": ").unwrap();
        for name in names.split(' ') {
            let field = format!("{type_name}.{name}");
            assert!(fields.remove(&field), "{field} does not exist, or is listed twice");
        }
    }
    assert!(
        fields.is_empty(),
        "list {fields:?} here; what reaches a node also belongs in `reach::of`, and another app in `needs`"
    );
}

#[test]
fn each_field_that_reaches_a_node_is_found_in_tasks_init_tasks_and_sidecars() {
    for (fields, task, kind) in NODE {
        let mut task: Value = serde_json::from_str(task).unwrap();
        let mut plain = json!({"command": ["x"]});
        if task["command"].is_null() {
            plain["image"] = json!("web:1");
            task["image"] = json!("web:1");
        }
        let mut companion = task.clone();
        companion["name"] = json!("helper");

        for written in [
            json!({"name": "web", "task": task}),
            json!({"name": "web", "task": plain, "init": [companion]}),
            json!({"name": "web", "task": plain, "sidecars": [companion]}),
        ] {
            let spec = Desired::parse(&written).unwrap().spec;
            assert!(spec.reach().iter().any(|one| one.kind == kind), "{fields}: {written}");
            let is_refused = kind != OtherUser && kind != Labels;
            assert_eq!(node_access(&spec).is_some(), is_refused, "{written}");
            let needs_label = needs(&spec).iter().any(|need| matches!(need, Need::Label { .. }));
            assert_eq!(needs_label, kind == Labels, "{written}");
        }
    }
}

#[test]
fn settings_that_stay_in_the_container_reach_no_node() {
    let settings = json!({
        "securityOpt": ["no-new-privileges"], "ulimits": {"nofile": 1024}, "capDrop": ["ALL"],
        "sysctls": {"net.core.somaxconn": "1024"}, "postStart": [{"command": ["x"]}],
    });
    let seed = json!({"seed": format!("sha256:{:064}", 0), "path": "/code"});
    let mounts = json!([seed, {"volume": "data", "path": "/data"}]);
    let task = json!({"user": "root", "container": settings, "mounts": mounts});
    assert_eq!(container(json!({"task": task})).reach(), []);
}

fn container(mut fields: Value) -> WorkloadSpec {
    fields["name"] = json!("web");
    fields["task"]["image"] = json!("web:1");
    Desired::parse(&fields).unwrap().spec
}

#[test]
fn each_request_to_a_resource_plugin_is_a_need_of_its_own() {
    let needs_of =
        |resources: Value| needs(&container(json!({"network": "cluster", "resources": resources})));
    assert!(needs_of(json!({"cpumem": {"cpu-limit": 1}})).is_empty());

    let granted = needs_of(json!({"storage": {"volumes": ["/srv/shop:/data"]}}));
    assert!(!needs_of(json!({"storage": {"volumes": ["/srv/blog:/data"]}})).is_subset(&granted));
}

#[test]
fn a_build_leaves_the_cluster_network() {
    let spec = container(json!({"network": "cluster", "task": {"build": {"command": ["make"]}}}));
    assert!(needs(&spec).contains(&Need::NodeNetwork));
}
