//! `palisade man`: manual pages for the whole command tree.

use std::{fs, path::PathBuf};

use palisade_cli::output::{Failure, Outcome};

/// Flags of `man`.
#[derive(Debug, clap::Args)]
pub struct Man {
    /// Directory for the pages, such as /usr/local/share/man/man1
    #[arg(value_name = "DIR")]
    dir: PathBuf,
}

impl Man {
    pub(super) fn run(self, command: clap::Command) -> Outcome {
        fs::create_dir_all(&self.dir)
            .and_then(|()| clap_mangen::generate_to(command, &self.dir))
            .map_err(|error| {
                Failure::caused(format!("cannot write {}", self.dir.display()), &error)
            })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{Builder, cli::help::lay_out};

    #[test]
    fn each_visible_command_has_a_page_with_its_flags_and_examples() {
        let dir = tempfile::tempdir().unwrap();
        Man { dir: dir.path().to_owned() }.run(lay_out(Builder::new().command())).unwrap();
        let page = |name: &str| fs::read_to_string(dir.path().join(name));
        let apply = page("palisade-workload-apply.1").unwrap();
        assert!(apply.contains(r"\-\-dry\-run") && apply.contains("web.yaml"), "{apply}");
        assert!(!apply.contains('\x1b'), "terminal styles in {apply}");
        assert!(page("palisade-tenant-create.1").is_ok(), "modules' commands have pages");
        assert!(page("palisade-shim.1").is_err());
    }
}
