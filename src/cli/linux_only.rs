//! What the client build has in place of the commands that run a server.

use std::ffi::OsString;

use palisade_cli::output::{Failure, Outcome};

/// Defines a command that accepts any arguments, and fails with this advice.
macro_rules! linux_only {
    ($name:ident($($argument:ty)?), $command:literal, $advice:literal) => {
        #[derive(Debug, clap::Args)]
        pub(crate) struct $name {
            #[arg(trailing_var_arg = true, allow_hyphen_values = true, hide = true)]
            rest: Vec<OsString>,
        }

        impl $name {
            pub(crate) fn run(self $(, _: $argument)?) -> Outcome {
                Err(Failure::usage(concat!(
                    "`palisade ", $command, "` needs Linux and the full build, and this is only the client: ", $advice
                )))
            }
        }
    };
}

pub(super) mod dev {
    use super::{Failure, OsString, Outcome};

    linux_only!(
        Dev(&palisade_cli::Global),
        "dev",
        "run it in a Linux virtual machine, or create a cluster with `palisade cluster install`"
    );
}

pub(super) mod serve {
    use super::{Failure, OsString, Outcome};

    linux_only!(
        Serve(crate::Builder),
        "serve",
        "set up Linux machines as replicas with `palisade cluster install`"
    );
}

pub(super) mod agent_node {
    use super::{Failure, OsString, Outcome};

    linux_only!(
        Join(&palisade_cli::Global),
        "agent join",
        "run it on the node, or add the node with `palisade cluster install --node`"
    );
    linux_only!(Run(&crate::Builder), "agent run", "run it on the node");
    linux_only!(Plan(), "agent plan", "run it on the node");
}
