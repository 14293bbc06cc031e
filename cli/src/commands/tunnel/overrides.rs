//! The flags that change a command's user, variables and directory.

use std::env::{self, VarError};

use palisade_node_config::access::Environment;

use crate::output::{Failure, Outcome};

/// Flags of `exec`, `instance exec` and `app run`.
#[derive(Debug, clap::Args)]
pub(in crate::commands) struct Overrides {
    /// Run the command as this user
    #[arg(short, long, value_name = "USER[:GROUP]")]
    pub user: Option<String>,
    /// Set an environment variable, or without a value pass on your own; can be repeated
    #[arg(short, long, value_name = "KEY[=VALUE]")]
    env: Vec<String>,
    /// Run the command in this directory
    #[arg(short, long, value_name = "DIR")]
    pub workdir: Option<String>,
}

impl Overrides {
    pub fn is_empty(&self) -> bool {
        self.user.is_none() && self.env.is_empty() && self.workdir.is_none()
    }

    /// The variables that are named without a value.
    pub fn passed(&self) -> Vec<String> {
        self.env.iter().filter(|text| !text.contains('=')).cloned().collect()
    }

    /// Gives such a variable a value.
    pub fn resolve(&mut self, name: &str, value: &str) {
        for text in self.env.iter_mut().filter(|text| text.as_str() == name) {
            *text = format!("{name}={value}");
        }
    }

    pub fn environment(&self) -> Outcome<Environment> {
        let mut all = Environment {
            working_dir: self.workdir.clone().unwrap_or_default(),
            ..Default::default()
        };
        for text in &self.env {
            let (name, value) = match text.split_once('=') {
                Some((name, value)) => (name, Ok(value.to_owned())),
                None => (text.as_str(), env::var(text)),
            };
            match value {
                _ if name.is_empty() => return Err(Failure::usage("--env needs KEY or KEY=VALUE")),
                Ok(value) => _ = all.env.insert(name.to_owned(), value),
                Err(VarError::NotPresent) => {}
                Err(_) => return Err(Failure::usage(format!("the value of {name} is not UTF-8"))),
            }
        }
        Ok(all)
    }
}
