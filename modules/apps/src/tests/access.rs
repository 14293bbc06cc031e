//! `IAM-13`: what each field of a document means for a role for one app.

use std::collections::BTreeSet;

use palisade_workloads::{
    apps::{
        Desired,
        access::{Need, needs},
    },
    spec::WorkloadSpec,
};
use schemars::SchemaGenerator;
use serde_json::{Value, json};

use crate::document::Document;

/// Fields that can reach a node or another app. `needs`, `node_access` or the admission of a deploy checks them.
const CHECKED: &str = "
    AppDocument: network schedules steps volumes workloads
    AppMember: digest links name service
    AppStep: spec
    AppVolume: external name volume
    BasicAuthSpec: secret
    CompanionSpec: args command container env expand files identity mounts
    ContainerSpec: capAdd deviceRequests devices dns extraHosts hostIpc hostNetwork hostPid labels
    ContainerSpec: noNetwork postStart preStop privileged pullSecret runtime securityOpt sysctls
    ContainerSpec: ulimits
    DeviceRequest: capabilities count driver ids options
    FileEntry: content expand secret
    ForwardAuthSpec: route
    HealthSpec: http tcp
    LifecycleHook: privileged
    MountSpec: hostPath readOnly remote shared volume
    NetworkEntry: name
    PipelineSpec: name steps tenant
    PipelineStep: app name network requires resources task
    PortSpec: port
    RemoteVolume: driver name options secretOptions
    Requirement: from name
    RouteSpec: basicAuth forwardAuth host path tcp
    SecretOption: secret
    SecretRef: secret
    TaskSpec: args build command container env expand files identity mounts secrets
    WorkloadSpec: app contributes driver health init name network ports priority provides receives
    WorkloadSpec: requires resources routes sidecars task tenant workload
";

/// Fields that name what all apps of a tenant may use. Any app can use an upload by its digest.
const SHARED: &str = "
    AffinityRule: awayFrom near
    CompanionSpec: image
    MountSpec: seed
    PipelineSpec: slots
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
    CompanionSpec: name resources user workingDir
    ContainerSpec: capDrop dnsOptions dnsSearch domainName freshOnRestart groupAdd hostname
    ContainerSpec: imageHealthCheck init keepImageVolumes pidsLimit portVariables pull readOnly
    ContainerSpec: kvm shmSize stdinOpen tmpfs tty unsetEnv
    CredentialsSpec: issue revoke
    DisconnectSpec: exclusive keep replaceAfter stopAfter
    DiscoverySpec: includeUnhealthy
    DisruptionBudget: maxUnavailable minAvailable
    ExecProbe: command
    FailoverSpec: maxLag size
    FileEntry: mode
    ForwardAuthSpec: copyHeaders path
    HealthSpec: exec healthyThreshold interval restartAfter startPeriod timeout unhealthyThreshold
    HttpProbe: headers path port tls
    IdentityTokenSpec: audience env ttl
    LifecycleHook: command env user workingDir
    MountSpec: fromImage overlap path subpath
    NetworkEntry: aliases external internal unlisted
    PipelineSpec: reason schedule
    PipelineStep: after afterAny approvals attach cleanup count exclusive networks placement retries
    PipelineStep: retryDelay stopGrace timeout
    PlacementSpec: affinity constraints excludes includes labels limit spread strategy
    PortSpec: address containerPort fromImage name private protocol publish
    RedirectSpec: keepPath status to
    Reload: command signal
    Requirement: credential file local
    RestartSpec: backoffInitial backoffMax crashLoopThreshold crashLoopWindow mode
    RouteSpec: allow backendTls compress http2 maintenance maintenancePage moveTo port redirect
    RouteSpec: responseHeaders sticky stripPath tls
    ScheduleSpec: cron missed overlap timeZone
    TaskSpec: user workingDir
    TcpProbe: port
    Ulimit: hard soft
    UpdateSpec: autoRevert canary canaryTraffic healthDeadline manualPromote maxSurge maxUnavailable
    UpdateSpec: minHealthy order strategy waveSize
    VolumeBackupRetention: daily hourly last monthly weekly
    VolumeBackupSpec: after before consistency enabled keep schedule timeZone timeout volumes
    WorkloadSpec: autoscale backup count credentials disconnect discovery disruptionBudget
    WorkloadSpec: drainTimeout failover labels maxRestarts mode networks placement reload restart
    WorkloadSpec: shutdownDelay snapshots stopGrace stopSignal update wanted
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

    for line in [CHECKED, SHARED, OWN].into_iter().flat_map(|table| table.trim().lines()) {
        let (type_name, names) = line.trim().split_once(": ").unwrap();
        for name in names.split(' ') {
            let field = format!("{type_name}.{name}");
            assert!(fields.remove(&field), "{field} does not exist, or is listed twice");
        }
    }
    assert!(
        fields.is_empty(),
        "list {fields:?} here; what can reach a node or another app also belongs in `needs` or `node_access`"
    );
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
