//! Which keys of the top level and of a service are converted, have no effect, or are refused.

use crate::node::{Node, Table};

pub(crate) const REMOVE: &str = "remove it if the service works without it";
const FLATTEN: &str = "merge the files with `docker compose config`, and use its output";
const NOT_KEPT: &str = "only workloads have labels";

const CONVERTED: &str = "build cap_add command configs container_name cpus depends_on deploy \
    devices entrypoint env_file environment expose healthcheck hostname image init labels links \
    mem_limit mem_reservation network_mode networks ports privileged profiles pull_policy restart \
    scale secrets stop_grace_period stop_signal user volumes working_dir";

const IGNORED: Table = &[
    ("attach stdin_open tty", "instances have no terminal; use `palisade instance exec -it`"),
    ("develop", "files are not watched"),
    ("logging", "the agent keeps the logs; read them with `palisade workload logs`"),
    ("platform", "each node pulls the image for its own platform"),
];

const REFUSED: Table = &[
    ("extends", FLATTEN),
    ("label_file", "move the labels into `labels`"),
    ("external_links", "add the service to this file, or connect to its address"),
    ("extra_hosts dns dns_opt dns_search", "add the names to the nodes' DNS, or use addresses"),
    ("volumes_from", "a volume belongs to one instance; give this service its own"),
    ("post_start pre_stop", "run the command from the service's entrypoint"),
    ("tmpfs", "remove it to keep these files in the container's own file system"),
    (
        "cpu_count cpu_percent cpu_period cpu_quota cpu_rt_period cpu_rt_runtime cpu_shares cpuset",
        "use `cpus` or `deploy.resources`",
    ),
    ("mem_swappiness memswap_limit oom_kill_disable oom_score_adj", "use `mem_limit`"),
    ("runtime ulimits shm_size", "remove it, and set the default of the nodes' container engines"),
    (
        "annotations blkio_config cap_drop cgroup cgroup_parent credential_spec \
         device_cgroup_rules domainname gpus group_add ipc isolation mac_address models pid \
         pids_limit provider read_only security_opt storage_opt sysctls use_api_socket \
         userns_mode uts",
        REMOVE,
    ),
];

pub(crate) fn check_service(service: &Node) {
    service.keys(CONVERTED, IGNORED, REFUSED);
}

pub(crate) fn check_top_level(root: &Node) {
    root.keys(
        "name services networks volumes configs secrets",
        &[("version", "it is obsolete")],
        &[("include", FLATTEN), ("models", REMOVE)],
    );
    for (_, volume) in root.child("volumes").entries() {
        volume.keys(
            "driver",
            &[("name", "a volume is named after its instance and its key"), ("labels", NOT_KEPT)],
            &[("external driver_opts", "remove it for a new volume, or mount an absolute path")],
        );
        volume.child("driver").choice(&[("local", ())]);
    }
    for (_, network) in root.child("networks").entries() {
        network.keys(
            "",
            &[(
                "name driver driver_opts attachable ipam enable_ipv4 enable_ipv6 labels",
                "no network is created",
            )],
            &[
                ("external", "services find only those of the same file; add the others to it"),
                ("internal", "remove it, and restrict traffic with the nodes' firewalls"),
            ],
        );
    }
    for (_, config) in root.child("configs").entries() {
        config.keys(
            "file content environment",
            &[("name", "a config becomes a file of the spec"), ("labels", NOT_KEPT)],
            &[("external template_driver", "use `file` or `content`")],
        );
    }
    for (_, secret) in root.child("secrets").entries() {
        secret.keys(
            "file environment external name",
            &[("labels", NOT_KEPT)],
            &[("driver driver_opts template_driver", "store it with `palisade secret set`")],
        );
    }
}
