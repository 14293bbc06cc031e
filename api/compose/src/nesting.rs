//! Decides which mounted directories of the user's machine are parts of another's volume, as `./public` is of `.`.

use std::collections::{BTreeMap, BTreeSet};

use palisade_node_config::volume_names::DIRECTORY_PREFIX;

use crate::{Entry, paths, to_name, variables::Variables};

/// The directories that an app's services mount.
#[derive(Default)]
pub(crate) struct Nesting {
    /// Those that are volumes, or parts of one.
    writable: BTreeSet<String>,
    /// For each of the parts, the directory whose volume it is in.
    outer: BTreeMap<String, String>,
}

/// The short name of a directory's own volume.
pub(crate) fn volume_name(source: &str, variables: &Variables) -> String {
    let directory = variables.working_directory();
    let path = directory.and_then(|directory| paths::below(source, &directory)).unwrap_or(source);
    let name = path.trim_start_matches("./").replace("..", "up").replace('~', "home");
    to_name(&format!("{DIRECTORY_PREFIX}{name}"))
}

/// The directories above a clean path, the nearest first. `..` is not below `.`.
fn above(path: &str) -> impl Iterator<Item = &str> {
    let all = path.rmatch_indices('/').map(|(end, _)| &path[..end]);
    all.filter(|directory| !directory.is_empty() && paths::below(path, directory).is_some())
}

impl Nesting {
    /// `sources` has each mounted path, and whether a service may write to it.
    pub fn of(sources: &BTreeMap<String, bool>, variables: &Variables) -> Self {
        let written = sources.iter().filter(|(_, is_written)| **is_written);
        let mut nesting =
            Self { writable: written.map(|(path, _)| path.clone()).collect(), ..Self::default() };
        let Some(separate) = &variables.options.joins_directories_except else { return nesting };

        let is_separate = |path: &str| separate.contains(&volume_name(path, variables));
        let is_file = |path: &str| matches!(variables.host.entry(path, 1), Ok(Entry::File { .. }));
        for source in sources.keys().filter(|source| !is_separate(source)) {
            let mut outermost = None;
            for directory in above(source).filter(|directory| sources.contains_key(*directory)) {
                outermost = Some(directory);
                if is_separate(directory) {
                    break;
                }
            }
            if let Some(directory) = outermost.filter(|_| !is_file(source)) {
                nesting.outer.insert(source.clone(), directory.to_owned());
            }
        }

        // What nothing writes to, in any of its parts, stays a read-only copy.
        let written = nesting.outer.iter().filter(|(part, _)| sources[*part]);
        nesting.writable.extend(written.map(|(_, outer)| outer.clone()));
        nesting.outer.retain(|_, outer| nesting.writable.contains(outer));
        nesting
    }

    /// Whether a directory is a volume and no copy.
    pub fn is_volume(&self, source: &str) -> bool {
        self.writable.contains(source)
    }

    /// The directory whose volume has this one, and the path within that.
    pub(crate) fn part_of<'s>(&self, source: &'s str) -> Option<(&str, &'s str)> {
        let outer = self.outer.get(source)?;
        Some((outer, paths::below(source, outer)?))
    }

    /// A volume's directory that has this one in it, although this one is no part of that volume.
    pub(crate) fn separate_from<'s>(&self, source: &'s str) -> Option<&'s str> {
        above(source).find(|directory| self.writable.contains(*directory))
    }
}
