//! Both cgroup versions against fixture trees. Control files are plain files here, to which each
//! write appends a line.

use palisade_test_support::{Need, skip};

use super::*;
use crate::system::oom;

const AGENT: u32 = 4242;
const UNIT: &str = "system.slice/palisade-agent.service";
const V2_FILES: [&str; 6] =
    ["cgroup.procs", "cpu.weight", "cpu.max", "memory.max", "memory.swap.max", "pids.max"];

struct Machine(tempfile::TempDir);

impl Machine {
    /// `mounts` are `(root, directory, type and options)`.
    fn new(own: &str, mounts: &[(&str, &str, &str)]) -> Self {
        let machine = Self(tempfile::tempdir().unwrap());
        let line = |(root, dir, kind): &(&str, &str, &str)| {
            let dir = machine.path(dir).display().to_string().replace(' ', "\\040");
            format!("30 20 0:26 {root} {dir} rw shared:4 - {kind}\n")
        };
        machine.write("proc/self/mountinfo", &mounts.iter().map(line).collect::<String>());
        machine.write("proc/self/cgroup", own);
        machine.write("proc/swaps", "Filename Type Size\n/swap file 1024\n");
        machine
    }

    /// A version 2 machine whose agent runs in `own`.
    fn v2(own: &str) -> Self {
        let machine = Self::new(&format!("0::/{own}\n"), &[("/", "cg", "cgroup2 cgroup2 rw")]);
        machine.write("cg/cgroup.controllers", "cpuset cpu io memory pids\n");
        machine.write(&format!("cg/{own}/cgroup.type"), "domain\n");
        machine.write(&format!("cg/{own}/cgroup.procs"), &format!("{AGENT}\n"));
        machine
    }

    /// The files that the kernel shows once `x` is created below `base`.
    fn v2_group(&self, base: &str) {
        self.files(base, &["cgroup.subtree_control"]);
        self.files(&format!("{base}/palisade"), &["cgroup.subtree_control"]);
        self.files(&format!("{base}/palisade/x"), &V2_FILES);
    }

    fn path(&self, name: &str) -> PathBuf {
        self.0.path().join(name)
    }

    fn write(&self, name: &str, text: &str) {
        fs::create_dir_all(self.path(name).parent().unwrap()).unwrap();
        fs::write(self.path(name), text).unwrap();
    }

    fn files(&self, dir: &str, names: &[&str]) {
        names.iter().for_each(|name| self.write(&format!("{dir}/{name}"), ""));
    }

    fn read(&self, name: &str) -> String {
        fs::read_to_string(self.path(name)).unwrap().trim().replace('\n', ",")
    }

    fn bases(&self) -> Bases {
        Bases::find_in(&self.path("proc"), AGENT)
    }

    fn create(&self, limits: &Limits) -> Cgroup {
        Cgroup::create(&self.bases(), "x", limits, Cgroup::enter)
    }
}

fn limits() -> Limits {
    Limits {
        cpu_milli: 1500,
        cpu_request_milli: 500,
        memory_bytes: 1 << 20,
        pids_max: 0,
        pids_default: 4915,
        ..Limits::default()
    }
}

#[test]
fn on_v2_cores_are_set_and_given_back() {
    let machine = Machine::v2(&format!("{UNIT}/palisade-agent"));
    let (base, group) = (format!("cg/{UNIT}"), format!("cg/{UNIT}/palisade/x"));
    machine.v2_group(&base);
    machine.files(&group, &["cpuset.cpus", "cpuset.mems"]);
    machine.write(&format!("{base}/cpuset.cpus.effective"), "0-7\n");
    let pinned = Limits { cpus: "2,3".into(), memory_nodes: "1".into(), ..limits() };
    assert_eq!(machine.create(&pinned).not_enforced, [""; 0]);
    assert_eq!(machine.read(&format!("{group}/cpuset.mems")), "1");
    let changed = Cgroup::change(&machine.bases(), "x", (&pinned, &limits()), Vec::new);
    assert_eq!(changed.not_enforced, [""; 0]);
    assert_eq!(machine.read(&format!("{group}/cpuset.cpus")), "2,3,0-7");
}

#[test]
fn on_v2_limits_are_set_below_the_delegated_group() {
    let machine = Machine::v2(&format!("{UNIT}/palisade-agent"));
    let base = format!("cg/{UNIT}");
    machine.v2_group(&base);
    let group = machine.create(&limits());
    assert_eq!(group.not_enforced, [""; 0]);
    assert_eq!(group.dirs, [machine.path(&format!("{base}/palisade/x"))]);
    let values = V2_FILES.map(|file| machine.read(&format!("{base}/palisade/x/{file}")));
    assert_eq!(values, ["0", "50", "150000 100000", "1048576", "0", "4915"]);
    for dir in [base.clone(), format!("{base}/palisade")] {
        assert_eq!(machine.read(&format!("{dir}/cgroup.subtree_control")), "+cpu,+memory,+pids");
    }
    assert!(!machine.path("cg/palisade").exists());
}

#[test]
fn on_v2_shims_of_an_earlier_agent_are_moved_out_of_the_base() {
    let machine = Machine::v2(&format!("{UNIT}/palisade-agent"));
    machine.write(&format!("cg/{UNIT}/cgroup.procs"), "7\n8\n");
    machine.bases();
    assert_eq!(machine.read(&format!("cg/{UNIT}/palisade-agent/cgroup.procs")), "4242,7,8");
}

#[test]
fn on_v2_an_agent_that_is_alone_in_its_group_moves_into_a_leaf() {
    let machine = Machine::v2("run.scope");
    machine.files("cg/run.scope/palisade-agent", &["cgroup.procs"]);
    assert_eq!(machine.bases().of("cpu").unwrap().dir, machine.path("cg/run.scope"));
    assert_eq!(machine.read("cg/run.scope/palisade-agent/cgroup.procs"), "4242");
}

#[test]
fn on_v2_a_group_that_cannot_be_divided_is_left_alone_and_the_node_says_why() {
    let shared = Machine::v2("session-1.scope");
    shared.write("cg/session-1.scope/cgroup.procs", "7\n4242\n");
    for (machine, own, fix) in [
        (shared, "session-1.scope", "its own cgroup"),
        (Machine::v2(UNIT), UNIT, "DelegateSubgroup=palisade-agent"),
    ] {
        let bases = machine.bases();
        assert_eq!(bases.of("memory").unwrap().dir, machine.path("cg"));
        assert!(isolation(&bases)["delegation"].contains(fix));
        assert!(!machine.path(&format!("cg/{own}/palisade-agent")).exists());
    }
}

#[test]
fn on_v1_each_hierarchy_has_its_own_base_and_swap_counts() {
    let machine = Machine::new(
        "5:pids:/\n4:memory:/docker/c1/agent\n2:cpu,cpuacct:/a\n1:name=systemd:/b\n0::/b\n",
        &[
            ("/", "cpuset", "cgroup cgroup rw,cpuset"),
            ("/", "c p u", "cgroup cgroup rw,cpu,cpuacct"),
            ("/docker/c1", "memory", "cgroup cgroup rw,memory"),
            ("/", "pids", "cgroup cgroup rw,pids"),
        ],
    );
    let expected = [
        ("c p u/a/palisade/x/tasks", "0"),
        ("c p u/a/palisade/x/cpu.shares", "512"),
        ("c p u/a/palisade/x/cpu.cfs_period_us", "100000"),
        ("c p u/a/palisade/x/cpu.cfs_quota_us", "150000"),
        ("memory/agent/palisade/x/tasks", "0"),
        ("memory/agent/palisade/x/memory.limit_in_bytes", "1048576"),
        ("memory/agent/palisade/x/memory.memsw.limit_in_bytes", "1048576"),
        ("pids/palisade/x/tasks", "0"),
        ("pids/palisade/x/pids.max", "20"),
    ];
    expected.iter().for_each(|(file, _)| machine.write(file, ""));
    let group = machine.create(&Limits { pids_max: 20, ..limits() });
    assert_eq!((group.dirs.len(), group.not_enforced), (3, vec![]));
    for (file, value) in expected {
        assert_eq!(machine.read(file), value, "{file}");
    }
}

#[test]
fn swap_that_is_not_accounted_is_reported_only_if_the_machine_has_any() {
    let machine = Machine::v2("a/palisade-agent");
    machine.v2_group("cg/a");
    fs::remove_file(machine.path("cg/a/palisade/x/memory.swap.max")).unwrap();
    let group = machine.create(&limits());
    assert!(group.failure("swap").unwrap().contains("memory.swap.max"));
    assert_eq!(group.not_enforced.len(), 1);
    machine.write("proc/swaps", "Filename Type Size\n");
    assert_eq!(machine.create(&limits()).not_enforced, [""; 0]);
}

#[test]
fn only_limits_of_the_spec_are_reported_as_not_enforced() {
    let machine = Machine::new("0::/\n", &[]);
    let group = machine.create(&limits());
    assert!(group.dirs.is_empty());
    let reason = "the agent's cgroup / is not mounted";
    assert_eq!(group.not_enforced, [format!("cpu: {reason}"), format!("memory: {reason}")]);
    let found = isolation(&machine.bases());
    for feature in ["cpu", "memory", "swap", "pids"] {
        assert!(found[feature].contains(reason), "{feature}");
    }
}

#[test]
fn a_group_that_cannot_be_entered_enforces_nothing() {
    let machine = Machine::v2("a/palisade-agent");
    machine.v2_group("cg/a");
    fs::remove_file(machine.path("cg/a/palisade/x/cgroup.procs")).unwrap();
    let group = machine.create(&limits());
    assert!(["cpu", "memory"].iter().all(|one| group.failure(one).is_some()), "{group:?}");
}

#[test]
fn v2_counters_and_nested_members_are_read() {
    let machine = Machine::v2("a");
    machine.write("x/memory.events", "max 9\noom 3\noom_kill 2\noom_group_kill 1\n");
    machine.write("x/cpu.stat", "usage_usec 1500\nuser_usec 1\n");
    machine.write("x/memory.current", "4096\n");
    machine.write("x/cgroup.procs", "7\n0\n");
    machine.write("x/inner/cgroup.procs", "8\n");
    let dirs = [machine.path("x")];
    assert_eq!(oom_kills(&dirs), 2);
    assert_eq!(usage(&dirs), (Some(Duration::from_micros(1500)), Some(4096)));
    assert_eq!(members(&dirs), [7, 8].into());
}

/// `cgroup.events` notifies as `memory.events` does, and exists without any controller.
#[tokio::test]
async fn a_change_of_a_real_v2_events_file_wakes_its_reader() {
    let own = fs::read_to_string("/proc/self/cgroup").unwrap();
    let own = own.lines().find_map(|line| line.strip_prefix("0::/")).unwrap_or_default();
    let group = ["/sys/fs/cgroup", "/sys/fs/cgroup/unified"]
        .into_iter()
        .filter(|top| Path::new(top).join("cgroup.controllers").exists())
        .find_map(|top| tempfile::tempdir_in(Path::new(top).join(own)).ok());
    let Some(dir) = group.map(tempfile::TempDir::keep) else {
        return skip(Need::Machine("cgroups that the tests may create"));
    };
    let events = dir.join("cgroup.events");
    let mut populated = std::pin::pin!(oom::exceeds(&events, "populated", 0));
    assert!(futures::poll!(&mut populated).is_pending());
    let mut child = std::process::Command::new("sleep").arg("600").spawn().unwrap();
    put(&dir, "cgroup.procs", child.id()).unwrap();
    populated.await.unwrap();
    let dirs = [dir];
    Cgroup::end(&dirs);
    assert!(!child.wait().unwrap().success() && !dirs[0].exists());
}
