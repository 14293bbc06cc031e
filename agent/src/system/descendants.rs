//! Finds the processes below a process.

use std::{collections::BTreeMap, fs, path::Path};

use super::pid::{ProcessId, Stat};

/// A live process.
pub(crate) struct Member {
    pub(crate) id: ProcessId,
    pub(crate) stat: Stat,
}

impl Member {
    pub(crate) fn of(pid: u32) -> Option<Self> {
        let stat = Stat::read(pid).ok().filter(|stat| !stat.over())?;
        Some(Self { id: ProcessId::with_stat(pid, &stat).ok()?, stat })
    }
}

/// The live processes below `root`.
pub(crate) fn descendants(root: u32) -> Vec<Member> {
    if Path::new("/proc/thread-self/children").exists() {
        return walk(root, children_of);
    }
    // A kernel without CONFIG_PROC_CHILDREN leaves only one pass over all processes.
    let children = scan();
    walk(root, |parent| children.get(&parent).cloned().unwrap_or_default())
}

/// The live processes below `root` that have no children.
pub(crate) fn leaves(root: u32) -> Vec<ProcessId> {
    let all = descendants(root);
    let parents = Vec::from_iter(all.iter().map(|member| member.stat.ppid));
    all.into_iter().map(|member| member.id).filter(|id| !parents.contains(&id.pid)).collect()
}

fn walk(root: u32, children_of: impl Fn(u32) -> Vec<u32>) -> Vec<Member> {
    let mut found = Vec::new();
    let mut parents = vec![root];
    while let Some(parent) = parents.pop() {
        for child in children_of(parent).into_iter().filter_map(Member::of) {
            // Any other parent means that the id was reused.
            if [parent, root].contains(&child.stat.ppid) {
                parents.push(child.id.pid);
                found.push(child);
            }
        }
    }
    found
}

fn children_of(parent: u32) -> Vec<u32> {
    let threads = fs::read_dir(format!("/proc/{parent}/task")).into_iter().flatten().flatten();
    let lists: Vec<String> = threads
        .filter_map(|thread| fs::read_to_string(thread.path().join("children")).ok())
        .collect();
    let pids = lists.iter().flat_map(|list| list.split_ascii_whitespace());
    pids.filter_map(|pid| pid.parse().ok()).collect()
}

/// The children of every process, by parent.
fn scan() -> BTreeMap<u32, Vec<u32>> {
    let mut children = BTreeMap::<u32, Vec<u32>>::new();
    let entries = fs::read_dir("/proc").into_iter().flatten().flatten();
    for pid in entries.filter_map(|entry| entry.file_name().to_str()?.parse().ok()) {
        if let Ok(stat) = Stat::read(pid) {
            children.entry(stat.ppid).or_default().push(pid);
        }
    }
    children
}

#[cfg(test)]
mod tests {
    use std::{
        io::{BufRead, BufReader},
        process::{Command, Stdio},
    };

    use super::*;

    #[test]
    fn grandchildren_are_found_with_and_without_the_kernels_lists() {
        let mut root = Command::new("sh")
            .args(["-c", "sh -c 'echo $$; sh -c \"echo \\$\\$; read x\"; :'; :"])
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .spawn()
            .unwrap();
        let lines = BufReader::new(root.stdout.take().unwrap()).lines().take(2);
        let expected: Vec<u32> = lines.map(|line| line.unwrap().parse().unwrap()).collect();
        let pids = |found: Vec<Member>| found.iter().map(|one| one.id.pid).collect::<Vec<_>>();
        assert_eq!(pids(descendants(root.id())), expected);
        let all = scan();
        let scanned = walk(root.id(), |parent| all.get(&parent).cloned().unwrap_or_default());
        assert_eq!(pids(scanned), expected);
        root.wait().unwrap();
    }
}
