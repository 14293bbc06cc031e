//! The kind of each file of a project, which decides whether a deploy takes it or compares it.

use std::collections::BTreeSet;

use super::{Bundle, File, Role};
use crate::checkout::Checkout;

/// The third kind of input is a choice, such as `--profile`. Only the client reads those.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Kind {
    /// A deploy takes it, unless the checkout is behind.
    Code,
    /// A deploy takes it if the checkout's owner has changed it.
    Setting,
}

impl Role {
    /// Whether people keep such a file for themselves, unless they commit it.
    const fn is_personal(self) -> bool {
        match self {
            Self::Variables | Self::Secret => true,
            Self::Compose | Self::Mount => false,
        }
    }
}

/// What a client must ask Git about a project's files.
#[derive(Default)]
pub struct GitQuestions {
    /// Those for [`Checkout::tracked`].
    pub tracked: BTreeSet<String>,
    /// Those for [`Checkout::ignored`].
    pub ignored: BTreeSet<String>,
}

impl Bundle {
    fn inputs(&self) -> impl Iterator<Item = (Role, &String)> {
        self.files.iter().flat_map(|(role, files)| {
            let is_file = |file: &File| !matches!(file, File::Directory | File::EmptyDirectory);
            files.iter().filter(move |(_, file)| is_file(file)).map(|(path, _)| (*role, path))
        })
    }

    /// The paths whose kinds depend on Git. The first Compose file is always code.
    #[must_use]
    pub fn git_questions(&self) -> GitQuestions {
        let mut questions = GitQuestions::default();
        for (role, path) in self.inputs().filter(|(_, path)| self.compose.first() != Some(path)) {
            let asked =
                if role.is_personal() { &mut questions.tracked } else { &mut questions.ignored };
            asked.insert(path.clone());
        }
        questions
    }

    /// A file that is a setting in one role is one wherever it is mounted.
    pub(super) fn kind_of(&self, path: &str, checkout: &Checkout) -> Kind {
        let is_personal =
            self.files.iter().any(|(role, files)| role.is_personal() && files.contains_key(path));
        if checkout.ignored.contains(path) || (is_personal && !checkout.tracked.contains(path)) {
            Kind::Setting
        } else {
            Kind::Code
        }
    }

    /// The paths of its files that are settings.
    #[must_use]
    pub fn settings(&self, checkout: &Checkout) -> BTreeSet<&String> {
        let paths = self.inputs().map(|(_, path)| path);
        paths.filter(|path| self.kind_of(path, checkout) == Kind::Setting).collect()
    }
}
