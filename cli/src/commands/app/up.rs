//! `palisade up` and `palisade diff`.

mod flags;
mod origin;
mod request;
mod selection;
mod take_over;

use std::time::Duration;

use clap::ValueEnum;

pub(super) use self::{
    flags::{CreateFlags, UpFlags},
    request::Request,
    selection::{declared, main_of, member_of},
};
use super::{
    checkout::ChoiceFlags,
    images,
    project::ProjectFlags,
    responses::Change,
    secrets,
    wait::{Report, Wait},
    watch,
};
use crate::{
    Session,
    commands::{
        spec_diff::Disclosure,
        uploads::{BuildOn, DirectoryFlags, ImageChoices, Mode, Pull},
    },
    output::{Exit, Failure, Outcome},
};

/// Flags of `up`.
#[derive(Debug, clap::Args)]
pub struct Up {
    #[command(flatten)]
    project: ProjectFlags,
    /// Resolve image tags again, and update the services whose image has changed; or a policy: always, missing or never
    #[arg(long, value_name = "POLICY")]
    pull: Option<Option<String>>,
    /// Deploy even if the files keep none of the app's services
    #[arg(long)]
    replace_all: bool,
    /// Move an app that uses ports of its nodes onto the cluster network, which replaces its containers
    #[arg(long, conflicts_with = "services")]
    join_network: bool,
    /// Deploy a preview with its own hosts and volumes, and remove it this long after its last `up`, such as 3d; needs --app
    #[arg(long, value_name = "DURATION", requires = "app")]
    expires: Option<String>,
    #[command(flatten)]
    data: Box<super::clone::DataFlags>,
    #[command(flatten)]
    create: Box<CreateFlags>,
    #[command(flatten)]
    up: UpFlags,
    /// Kill the replaced instances that have not stopped after so many seconds
    #[arg(short = 't', value_name = "SECONDS")]
    grace: Option<u64>,
    /// Accepted for those who are used to Compose; `up` never stays attached
    #[arg(short = 'd', long = "detach", hide = true)]
    _detach: bool,
    /// Accepted for those who are used to Compose; this is the default
    #[arg(long = "wait", hide = true, conflicts_with = "no_wait")]
    _waits: bool,
    #[command(flatten)]
    wait: Wait,
    #[command(flatten)]
    disclosure: Disclosure,
}

/// Flags of `diff`.
#[derive(Debug, clap::Args)]
pub struct Diff {
    #[command(flatten)]
    project: ProjectFlags,
    /// Exit with code 1 if there are differences
    #[arg(long)]
    exit_code: bool,
    /// Where `up` builds; with `cluster`, this compares the inputs of builds and runs none
    #[arg(long, value_name = "WHERE")]
    build_on: Option<BuildOn>,
    #[command(flatten)]
    choice: ChoiceFlags,
    #[command(flatten)]
    disclosure: Disclosure,
}

impl Up {
    pub(super) async fn run(mut self, session: &Session) -> Outcome {
        self.project = Box::pin(self.project.recall(session)).await?;
        let request = self.into_request();
        request.run(session).await?;
        if request.up.watch && !request.wait.dry_run {
            Box::pin(watch::watch(session, &request.project, &request.project.services)).await?;
        }
        Ok(())
    }

    fn into_request(self) -> Request {
        let (mut create, mut pull) = (*self.create, None);
        if let Some(word) = self.pull {
            let word = word.unwrap_or_else(|| "always".to_owned());
            pull = Pull::from_str(&word, false).ok();
            // In `up --pull web`, the flag has no value.
            if pull.is_none() {
                pull = Some(Pull::Always);
                create.services.push(word);
            }
        }

        let mut request = Request::new(self.project, create, self.up);
        request.images.pull = pull;
        request.project.is_preview = self.expires.is_some() || self.data.data_from.is_some();
        request.project.joins_network = self.join_network;
        request.data = *self.data;
        request.expires = self.expires;
        request.disclosure = self.disclosure;
        request.grace = self.grace.map(Duration::from_secs);
        Request { replace_all: self.replace_all, wait: self.wait, report: Report::Data, ..request }
    }
}

impl Diff {
    pub(super) async fn run(self, session: &Session) -> Outcome {
        let client = session.client()?;
        let flags = ProjectFlags { choice: self.choice, ..self.project };
        let flags = Box::pin(flags.recall(session)).await?;
        let mut project = flags.read(&client).await?;
        project.allow_switch();
        project.print_warnings();
        let missing = secrets::choose(&client, &mut project).await?;
        let directories = DirectoryFlags { keep_written: true, ..DirectoryFlags::default() };
        let choices = ImageChoices { build_on: self.build_on, ..ImageChoices::default() };
        images::prepare(&client, &mut project, Mode::Build, directories, &choices).await?;

        let plan = request::preview(&client, &project, &missing).await?;
        Report::Data.preview_with(session, &plan, self.disclosure)?;
        if self.exit_code
            && !matches!(plan.change.known(), Some(Change::Started | Change::Unchanged))
        {
            let detail = format!("app {} differs from its files", project.target.name);
            return Err(Failure::new(Exit::Error, detail));
        }
        Ok(())
    }
}

/// The services that another command needs deployed.
#[derive(Default)]
pub(super) struct Part {
    /// Empty stands for all.
    pub services: Vec<String>,
    pub no_deps: bool,
    /// Not the services themselves. The app exists afterwards, even if it is empty.
    pub only_dependencies: bool,
    pub remove_orphans: bool,
    pub images: ImageChoices,
}

/// Deploys some services, leaves all others as they are, and waits. It writes only to standard error.
pub(super) async fn deploy_part(session: &Session, project: &ProjectFlags, part: Part) -> Outcome {
    let Part { services, no_deps, only_dependencies, remove_orphans, images } = part;
    let project = ProjectFlags { one_off: None, ..project.clone() };
    let create = CreateFlags { services, remove_orphans, ..CreateFlags::default() };
    let request = Request::new(project, create, UpFlags { no_deps, ..UpFlags::default() });
    let request =
        Request { images, only_dependencies, is_partial: true, start_only: true, ..request };
    request.run(session).await
}

#[cfg(test)]
mod tests {
    use clap::Parser;

    use super::*;

    #[derive(Parser)]
    struct Line {
        #[command(flatten)]
        up: Up,
    }

    #[test]
    fn pull_works_with_and_without_a_policy() {
        for (line, pull, services) in [
            ("up --pull", Pull::Always, ""),
            ("up -d --pull web", Pull::Always, "web"),
            ("up --pull never web", Pull::Never, "web"),
        ] {
            let request = Line::try_parse_from(line.split(' ')).unwrap().up.into_request();
            assert_eq!(request.images.pull, Some(pull));
            assert_eq!(request.project.services.concat(), services);
        }
    }
}
