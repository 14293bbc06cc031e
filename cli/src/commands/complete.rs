//! `palisade completion`.

use clap_complete::Shell;

use crate::output::{self, Outcome};

/// Flags of `completion`.
#[derive(Debug, clap::Args)]
pub struct Completion {
    /// Shell to generate the script for
    #[arg(value_enum)]
    shell: Shell,
}

impl Completion {
    /// Prints the script for this command tree.
    pub fn run(self, mut command: clap::Command) -> Outcome {
        let mut script = Vec::new();
        clap_complete::generate(self.shell, &mut command, "palisade", &mut script);
        output::data(&script)
    }
}
