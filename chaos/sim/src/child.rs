//! Runs one seed of a campaign in a process of its own.
//!
//! A replica's modules refer to each other, so their memory is freed only when the process ends. A run starts many
//! replicas, and leaves up to 200 MB behind.

use std::{
    env,
    process::{Command, Stdio},
};

use super::{Ran, observer::Breach, planted::Plant};

/// Set in a child, which otherwise has its parent's command line: the seed, a space, and the defect's name, if any.
const VARIABLE: &str = "PALISADE_SIM_CHILD";

/// What a child runs.
#[derive(Clone, Copy)]
pub(crate) struct Assignment {
    pub(crate) seed: u64,
    pub(crate) plant: Option<Plant>,
}

impl Assignment {
    /// The assignment of this process, if it is a child.
    pub(crate) fn own() -> Option<Self> {
        let value = env::var(VARIABLE).ok()?;
        let (seed, name) = value.split_once(' ')?;
        let plant = Plant::all().find(|plant| plant.name() == name);
        Some(Self { seed: seed.parse().ok()?, plant })
    }

    /// Runs it in a child. The seed fails if that gives no result.
    pub(crate) fn run(self) -> Ran {
        self.try_run().unwrap_or_else(|message| Ran {
            breaches: vec![Breach { check: "process", message }],
            ..Ran::default()
        })
    }

    fn try_run(self) -> Result<Ran, String> {
        let name = self.plant.map(Plant::name).unwrap_or_default();
        // This path stays valid if a build replaces the program during the campaign.
        let output = Command::new("/proc/self/exe")
            .args(env::args_os().skip(1))
            .env(VARIABLE, format!("{} {name}", self.seed))
            .stderr(Stdio::inherit())
            .output()
            .map_err(|error| format!("cannot start the simulator: {error}"))?;
        if !output.status.success() {
            return Err(format!("the simulator ended with {}", output.status));
        }

        // The result borrows the names of checks from these few kilobytes.
        serde_json::from_slice(output.stdout.leak())
            .map_err(|error| format!("cannot read the simulator's result: {error}"))
    }
}

/// Sends a child's result to its parent.
pub(crate) fn report(ran: &Ran) -> Result<(), String> {
    println!("{}", serde_json::to_string(ran).map_err(|error| error.to_string())?);
    Ok(())
}
