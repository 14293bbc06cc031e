//! `palisade login` and `palisade logout`.

mod callback;
mod job_token;
mod saved;

use std::{path::PathBuf, time::Duration};

use palisade_cli::{
    Global, Session,
    output::{self, Exit, Failure, Format, Outcome, shown},
};
use palisade_client::{
    Client, Options,
    context_file::{Resolved, Secret},
    edge,
    secret::NewSecret,
    typed::Record,
};
use palisade_contract::Nothing;
use palisade_signin::api::{
    self, BeginDeviceSignin, BeginSignin, EndSession, JwtSignin, Kind, PollSignin, SigninChoice,
    SigninSession,
};

/// How long a person has to sign in, unless `--timeout` says otherwise.
const WAIT: Duration = Duration::from_mins(10);

/// Flags of `login`.
#[derive(Debug, clap::Args)]
pub struct Login {
    /// Identity provider [default: the only one]
    #[arg(long, value_name = "NAME")]
    provider: Option<String>,
    /// Sign in with a browser on another machine, such as over SSH
    #[arg(long, conflicts_with_all = ["port", "no_open"])]
    device: bool,
    /// Sign in as a CI job, with the ID token in FILE (- for stdin), in PALISADE_JWT, or from
    /// GitHub Actions
    #[arg(long, value_name = "FILE", conflicts_with_all = ["device", "port", "no_open"])]
    jwt: Option<Option<PathBuf>>,
    /// Port of the return address, http://localhost:PORT/callback; 0 for a free one
    #[arg(long, value_name = "PORT", default_value_t = 8250)]
    port: u16,
    /// Print the link without opening a browser
    #[arg(long)]
    no_open: bool,
}

/// The cluster that the flags select, and a client that presents no credential.
fn connect(global: &Global) -> Outcome<(Resolved, Client)> {
    // With an address and a CA, `--context` may name a context that does not exist yet.
    let context =
        global.context.clone().filter(|_| global.addr.is_none() || global.cacert.is_none());
    let cluster =
        Session::new(Global { context, ..global.clone() }).resolve().map_err(|failure| {
            match failure.exit {
                Exit::Usage => failure.hint("name the cluster: --addr HOST:PORT --cacert FILE"),
                _ => failure,
            }
        })?;
    let route = Session::new(global.clone()).ssh_route(&cluster)?;
    let options = Options {
        addresses: cluster.addresses.clone(),
        ca_pem: cluster.ca_pem.clone(),
        token: None,
        identity_pem: None,
        budget: global.timeout.unwrap_or(Duration::from_secs(30)),
    };
    Ok((cluster, Client::through(options, route.as_ref())?))
}

async fn end_session(client: &Client, token: &Secret) -> Outcome {
    client.fetch(api::LOG_OUT, &EndSession { token: token.reveal().to_owned() }).await?;
    Ok(())
}

impl Login {
    pub(super) fn run(self, global: &Global) -> Outcome {
        palisade_cli::small_runtime()?.block_on(self.sign_in(global))
    }

    async fn sign_in(self, global: &Global) -> Outcome {
        let (cluster, client) = connect(global)?;
        let (secret, wait) = (NewSecret::generate(), global.timeout.unwrap_or(WAIT));
        let hash = secret.sha256();
        let mut session = match &self.jwt {
            Some(file) => {
                let audience = async || Ok(self.choose(&client, Kind::Ci).await?.audience);
                let jwt = job_token::find(file.as_deref(), audience).await?;
                client.fetch(api::EXCHANGE_JWT, &JwtSignin { jwt, secret_sha256: hash }).await?
            }
            None => {
                edge::within(wait, self.as_person(&client, &hash)).await.ok_or_else(|| {
                    Failure::new(Exit::TimedOut, "nobody finished the sign-in in time")
                        .hint("run `palisade login` again; over SSH, add --device")
                })??
            }
        };
        let token = format!("pal_{}_{}", session.id, secret.reveal());
        let (context, replaced) = saved::save(global, &cluster, Secret::new(token))?;
        session.body["context"] = context.into();
        // Revoke the replaced session, which would otherwise stay valid after its token is overwritten.
        if let Some(old) = replaced {
            end_session(&client, &old).await?;
        }
        report(global.output, &session)
    }

    /// The provider of this kind that `--provider` names, or the only one.
    async fn choose(&self, client: &Client, kind: Kind) -> Outcome<SigninChoice> {
        let mut all = client.fetch(api::GET_CHOICES, &Nothing {}).await?.value.providers;
        all.retain(|one| one.kind == kind);
        let names = all.iter().map(|one| shown(&one.name)).collect::<Vec<_>>().join(", ");
        all.retain(|one| self.provider.as_ref().is_none_or(|name| one.name == *name));
        match all.as_slice() {
            [one] => Ok(one.clone()),
            _ if names.is_empty() => {
                let whom = if kind == Kind::Ci { "CI jobs" } else { "people" };
                let detail = format!("the cluster has no identity provider for {whom}");
                Err(Failure::new(Exit::NotFound, detail)
                    .hint("a cluster-admin can add one with `palisade identity-provider set`"))
            }
            _ => Err(Failure::usage(format!("--provider must be one of: {names}"))),
        }
    }

    async fn as_person(&self, client: &Client, hash: &str) -> Outcome<Record<SigninSession>> {
        let provider = self.choose(client, Kind::People).await?.name;
        if self.device {
            return on_another_device(client, provider, hash).await;
        }
        let listener = callback::Listener::bind(self.port).await?;
        let flow = NewSecret::generate().reveal();
        let begin = BeginSignin { provider, flow, redirect_uri: listener.url.clone() };
        let begun = client.fetch(api::BEGIN, &begin).await?.value;
        let url = shown(&begun.url);
        output::say(format!(
            "Sign in at this address (over SSH, use --device instead):\n\n{url}\n"
        ));
        if !self.no_open {
            super::ui::open(&url);
        }
        let finish = async |code: String| {
            let request = begin.finish(begun.state.clone(), code, hash.to_owned());
            Ok(client.fetch(api::FINISH, &request).await?)
        };
        listener.receive(&begun.state, finish).await
    }
}

async fn on_another_device(
    client: &Client,
    provider: String,
    hash: &str,
) -> Outcome<Record<SigninSession>> {
    let begun = client
        .fetch(api::BEGIN_ON_DEVICE, &BeginDeviceSignin { provider: provider.clone() })
        .await?
        .value;
    let (url, code) = (shown(&begun.url), shown(&begun.user_code));
    output::say(format!("Open {url} on any device, and enter the code {code}"));
    let poll =
        PollSignin { provider, device_code: begun.device_code, secret_sha256: hash.to_owned() };
    let mut seconds = begun.interval_seconds.clamp(1, 60);
    loop {
        edge::sleep(Duration::from_secs(seconds)).await;
        let Record { value: polled, mut body } = client.fetch(api::POLL, &poll).await?;
        if let Some(value) = polled.session {
            return Ok(Record { value, body: body["session"].take() });
        }
        if let Some(warning) = polled.warning {
            output::warn(output::Harmless, format!("{warning}; still trying"));
        }
        seconds += if polled.slow_down { 5 } else { 0 };
    }
}

fn report(format: Format, session: &Record<SigninSession>) -> Outcome {
    session.warnings.iter().for_each(|warning| output::warn(output::Harmless, shown(warning)));
    let roles = session.holds.iter().map(|held| match held.tenant.as_str() {
        "" => shown(&held.role),
        tenant => format!("{} in tenant {tenant}", shown(&held.role)),
    });
    let principal = shown(&session.principal);
    let text = match format {
        Format::Json | Format::Yaml => output::render_value(format, &session.body)?,
        Format::Name => format!("{principal}\n"),
        _ => format!(
            "signed in as {principal} ({}) until {}\n",
            Vec::from_iter(roles).join(", "),
            session.expires_at
        ),
    };
    output::data(text.as_bytes())
}

/// Revokes the session in use, and forgets its token.
pub(super) fn logout(global: &Global) -> Outcome {
    let (cluster, client) = connect(global)?;
    let Some(token) = saved::session_of(&cluster) else {
        if cluster.token.is_some() || cluster.identity_pem.is_some() {
            return Err(Failure::usage("the credential in use is not from `palisade login`")
                .hint("revoke an API token with `palisade api-token revoke`"));
        }
        output::say("not signed in");
        return Ok(());
    };
    let revoke = end_session(&client, token);
    palisade_cli::small_runtime()?.block_on(revoke)?;
    saved::forget(global, token)?;
    output::say("signed out");
    Ok(())
}
