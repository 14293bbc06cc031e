//! The keys of the Compose specification, in the order in which `docker compose config` prints them.

use super::{
    shape::Shape::{
        self, Any, Bytes, Duration, Entries, Flag, Kept, List, Named, Number, NumberOr,
        OnByDefault, OptionalPairs, Or, Pairs, Record, Rewritten, Text, Words,
    },
    short,
};

const TEXTS: Shape = List(&Text);
const HOSTS: Shape = Rewritten(short::hosts, &TEXTS);
const ULIMITS: Shape = Named(&NumberOr(&Record(&[("soft hard", Kept(&Number))])));

pub(super) const PROJECT: Shape = Record(&[
    ("version name", Text),
    ("services", Named(&SERVICE)),
    ("networks", Named(&Rewritten(short::external, &NETWORK))),
    ("volumes", Named(&Rewritten(short::external, &VOLUME))),
    ("secrets configs", Named(&Rewritten(short::external, &FILE))),
    ("models", Named(&MODEL)),
]);

const SERVICE: Shape = Record(&[
    ("profiles", TEXTS),
    ("annotations", Pairs),
    ("attach", Kept(&Flag)),
    ("build", Rewritten(short::build, &BUILD)),
    ("develop", Record(&[("watch", List(&WATCH_RULE))])),
    ("blkio_config", Any),
    ("cap_add cap_drop", TEXTS),
    ("cgroup_parent cgroup", Text),
    ("cpu_count cpu_percent cpu_period cpu_quota cpu_rt_period cpu_rt_runtime cpus", Number),
    ("cpuset", Text),
    ("cpu_shares", Number),
    ("command", Words),
    ("configs", Entries(short::source, &FILE_MOUNT)),
    ("container_name", Text),
    ("credential_spec", Record(&[("config file registry", Text)])),
    ("depends_on", Rewritten(short::dependencies, &Named(&DEPENDENCY))),
    ("deploy", DEPLOY),
    ("device_cgroup_rules", TEXTS),
    ("devices", Entries(short::device, &Record(&[("source target permissions", Text)]))),
    ("dns dns_opt dns_search", TEXTS),
    ("domainname", Text),
    ("entrypoint", Words),
    ("provider", Record(&[("type", Text), ("options", Named(&TEXTS))])),
    ("environment", OptionalPairs),
    ("env_file", Entries(short::path, &ENV_FILE)),
    ("expose external_links", TEXTS),
    ("extra_hosts", HOSTS),
    ("group_add", TEXTS),
    ("gpus", DEVICE_REQUESTS),
    ("hostname", Text),
    ("healthcheck", HEALTHCHECK),
    ("image", Text),
    ("init", Kept(&Flag)),
    ("ipc isolation", Text),
    ("labels", Pairs),
    ("label_file links", TEXTS),
    ("logging", Record(&[("driver", Text), ("options", Pairs)])),
    ("mem_limit mem_reservation memswap_limit mem_swappiness", Bytes),
    ("mac_address", Text),
    ("models", Named(&Record(&[("endpoint_var model_var", Text)]))),
    ("network_mode", Text),
    ("networks", Named(&ATTACHMENT)),
    ("oom_kill_disable", Flag),
    ("oom_score_adj", Number),
    ("pid", Text),
    ("pids_limit", Number),
    ("platform", Text),
    ("ports", Entries(short::ports, &PORT)),
    ("privileged", Flag),
    ("pull_policy pull_refresh_after", Text),
    ("read_only", Flag),
    ("restart runtime", Text),
    ("scale", Kept(&Number)),
    ("secrets", Entries(short::source, &Rewritten(short::secret_target, &FILE_MOUNT))),
    ("security_opt", TEXTS),
    ("shm_size", Bytes),
    ("stdin_open", Flag),
    ("stop_grace_period", Kept(&Duration)),
    ("stop_signal", Text),
    ("storage_opt sysctls", Pairs),
    ("tmpfs", TEXTS),
    ("tty", Flag),
    ("ulimits", ULIMITS),
    ("use_api_socket", Flag),
    ("user userns_mode uts", Text),
    ("volumes", Entries(short::mount, &MOUNT)),
    ("volumes_from", TEXTS),
    ("working_dir", Text),
    ("pre_start post_start pre_stop", List(&HOOK)),
]);

const BUILD: Shape = Record(&[
    ("context", Or(".", &Text)),
    ("dockerfile dockerfile_inline", Text),
    ("entitlements", TEXTS),
    ("args", OptionalPairs),
    ("provenance sbom", Text),
    ("ssh", Rewritten(short::ssh_keys, &TEXTS)),
    ("labels", Pairs),
    ("cache_from cache_to", TEXTS),
    ("no_cache", Flag),
    ("no_cache_filter", TEXTS),
    ("additional_contexts", Pairs),
    ("pull", Flag),
    ("extra_hosts", HOSTS),
    ("isolation network target", Text),
    ("secrets", Entries(short::source, &FILE_MOUNT)),
    ("shm_size", Bytes),
    ("tags", TEXTS),
    ("ulimits", ULIMITS),
    ("platforms", TEXTS),
    ("privileged", Flag),
]);

const WATCH_RULE: Shape = Record(&[
    ("path action target", Text),
    ("exec", HOOK),
    ("include ignore", TEXTS),
    ("initial_sync", Flag),
]);

const HOOK: Shape = Record(&[
    ("command", Words),
    ("image user", Text),
    ("privileged", Flag),
    ("working_dir", Text),
    ("environment", OptionalPairs),
    ("per_replica", Flag),
]);

const DEPENDENCY: Shape = Record(&[
    ("condition", Or("service_started", &Text)),
    ("restart", Flag),
    ("required", Or("true", &Flag)),
]);

const ENV_FILE: Shape = Record(&[("path", Text), ("required", OnByDefault), ("format", Text)]);

const FILE_MOUNT: Shape =
    Record(&[("source target uid gid", Text), ("mode", Rewritten(short::octal_mode, &Text))]);

const HEALTHCHECK: Shape = Record(&[
    ("test", Rewritten(short::shell_test, &TEXTS)),
    ("timeout interval", Kept(&Duration)),
    ("retries", Kept(&Number)),
    ("start_period start_interval", Kept(&Duration)),
    ("disable", Flag),
]);

const DEPLOY: Shape = Record(&[
    ("mode", Text),
    ("replicas", Kept(&Number)),
    ("labels", Pairs),
    ("update_config rollback_config", UPDATE),
    ("resources", Record(&[("limits reservations", RESOURCES)])),
    ("restart_policy", RESTART_POLICY),
    ("placement", PLACEMENT),
    ("endpoint_mode", Text),
]);

const UPDATE: Shape = Record(&[
    ("parallelism", Kept(&Number)),
    ("delay", Duration),
    ("failure_action", Text),
    ("monitor", Duration),
    ("max_failure_ratio", Number),
    ("order", Text),
]);

const RESOURCES: Shape = Record(&[
    ("cpus", Number),
    ("memory", Bytes),
    ("pids", Number),
    ("devices", DEVICE_REQUESTS),
    ("generic_resources", Any),
]);

const DEVICE_REQUESTS: Shape = List(&Rewritten(short::device_count, &DEVICE_REQUEST));

const DEVICE_REQUEST: Shape = Record(&[
    ("capabilities", TEXTS),
    ("driver", Text),
    ("count", Number),
    ("device_ids", TEXTS),
    ("options", Pairs),
]);

const RESTART_POLICY: Shape = Record(&[
    ("condition", Text),
    ("delay", Kept(&Duration)),
    ("max_attempts", Kept(&Number)),
    ("window", Kept(&Duration)),
]);

const PLACEMENT: Shape =
    Record(&[("constraints", TEXTS), ("preferences", Any), ("max_replicas_per_node", Number)]);

const ATTACHMENT: Shape = Record(&[
    ("aliases", TEXTS),
    ("driver_opts", Pairs),
    ("gw_priority", Number),
    ("interface_name ipv4_address ipv6_address", Text),
    ("link_local_ips", TEXTS),
    ("mac_address", Text),
    ("priority", Number),
]);

const PORT: Shape = Record(&[
    ("name", Text),
    ("mode", Or("ingress", &Text)),
    ("host_ip", Text),
    ("target", Number),
    ("published", Text),
    ("protocol", Or("tcp", &Text)),
    ("app_protocol", Text),
]);

const MOUNT: Shape = Record(&[
    ("type source", Text),
    ("target", Rewritten(short::clean_target, &Text)),
    ("read_only", Flag),
    ("consistency", Text),
    ("bind", BIND),
    ("volume", Record(&[("labels", Pairs), ("nocopy", Flag), ("subpath", Text)])),
    ("tmpfs", Record(&[("size", Bytes), ("mode", Rewritten(short::decimal_mode, &Number))])),
    ("image", Record(&[("subpath", Text)])),
]);

const BIND: Shape = Record(&[
    ("selinux propagation", Text),
    ("create_host_path", OnByDefault),
    ("recursive", Text),
]);

const NETWORK: Shape = Record(&[
    ("name driver", Text),
    ("driver_opts", Pairs),
    ("ipam", Record(&[("driver", Text), ("config", List(&SUBNET)), ("options", Pairs)])),
    ("external internal attachable", Flag),
    ("labels", Pairs),
    ("enable_ipv4 enable_ipv6", Kept(&Flag)),
]);

const SUBNET: Shape = Record(&[("subnet gateway ip_range", Text), ("aux_addresses", Pairs)]);

const VOLUME: Shape =
    Record(&[("name driver", Text), ("driver_opts", Pairs), ("external", Flag), ("labels", Pairs)]);

const FILE: Shape = Record(&[
    ("name file environment content", Text),
    ("external", Flag),
    ("labels", Pairs),
    ("driver", Text),
    ("driver_opts", Pairs),
    ("template_driver", Text),
]);

const MODEL: Shape =
    Record(&[("name model", Text), ("context_size", Number), ("runtime_flags", TEXTS)]);
