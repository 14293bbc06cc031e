//! `palisade man`: manual pages for the whole command tree.

use std::{
    fs, io,
    path::{Path, PathBuf},
};

use palisade_cli::output::{Failure, Outcome};

/// Flags of `man`.
#[derive(Debug, clap::Args)]
pub(crate) struct Man {
    /// Directory for the pages, such as /usr/local/share/man/man1
    #[arg(value_name = "DIR")]
    dir: PathBuf,
}

impl Man {
    pub(super) fn run(self, command: clap::Command) -> Outcome {
        let mut command = command.disable_help_subcommand(true);
        command.build();
        fs::create_dir_all(&self.dir).and_then(|()| write_pages(command, &self.dir)).map_err(
            |error| Failure::caused(format!("cannot write {}", self.dir.display()), &error),
        )
    }
}

fn write_pages(mut command: clap::Command, dir: &Path) -> io::Result<()> {
    for inner in command.get_subcommands().filter(|inner| !inner.is_hide_set()) {
        write_pages(inner.clone(), dir)?;
    }
    // The synopsis that clap_mangen writes omits the values of flags.
    let usage = command.render_usage().to_string();
    let usage = usage.trim_start_matches("Usage:").trim().to_owned();
    clap_mangen::Man::new(command.override_usage(usage)).generate_to(dir).map(drop)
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
        let synopsis = apply.split(".SH ").find(|part| part.starts_with("SYNOPSIS")).unwrap();
        assert!(synopsis.contains(r"\-\-file <FILE"), "{synopsis}");
        assert!(!apply.contains('\x1b'), "terminal styles in {apply}");
        assert!(page("palisade-tenant-create.1").is_ok(), "modules' commands have pages");
        assert!(page("palisade-shim.1").is_err());
    }
}
