//! Gets an admin's access to the cluster that the machines already have, and reads it for the plan.

use std::time::Duration;

use palisade_api::pki;
use palisade_cli::{
    output::{self, Exit, Failure, Outcome},
    server_login::{self, Login},
};
use palisade_client::{
    BASE, Call, Client,
    context_file::{Context, Contexts},
};
use palisade_contract::id::is_name;

use super::{
    QUESTION_LIMIT, api_route,
    check::Target,
    host::REPLICA_UNIT,
    records::{Cluster, Node},
    replace,
    state::State,
    wait::needing_quorum,
};

/// Whether a context has the CA of this lineage.
pub(super) fn trusts(context: &Context, lineage: &str) -> bool {
    let is_of_lineage = |der: &[u8]| pki::lineage_of_ca(der).is_ok_and(|found| found == lineage);
    pki::certificates_of(&context.ca_pem).is_ok_and(|all| all.iter().any(|ca| is_of_lineage(ca)))
}

/// Whether a context has a token for this cluster. A restored copy has the same lineage, so an address must match too.
pub(super) fn leads_to(context: &Context, lineage: &str, addrs: &[String]) -> bool {
    trusts(context, lineage)
        && !context.token.reveal().is_empty()
        && context.addrs.iter().any(|address| addrs.contains(address))
}

/// The context to use without `--as`: the one with the default name, the current one, or any other of this cluster.
pub(super) fn choose_context<'a>(
    contexts: &'a Contexts,
    default_name: &str,
    is_usable: impl Fn(&Context) -> bool,
) -> Option<&'a Context> {
    let current = contexts.current.as_deref().and_then(|name| contexts.get(name));
    let mut candidates =
        contexts.get(default_name).into_iter().chain(current).chain(&contexts.contexts);
    candidates.find(|context| is_usable(context) && !context.token.is_session())
}

/// Decides what the machines replace, and changes nothing. If the cluster is down and this run may start it, that is
/// decided afterwards.
pub(super) async fn survey(state: &mut State, targets: &mut [Target], limit: Duration) -> Outcome {
    let (mut any_runs, mut will_start) = (false, !state.founders.is_empty());
    for target in targets.iter_mut().filter(|target| target.holds_replica()) {
        let runs = target.machine.is_running(REPLICA_UNIT).await?;
        any_runs |= runs;
        will_start |= !runs;
        if let Some(replica) = &mut target.replica {
            replica.is_stopped = !runs;
        }
    }
    if !any_runs {
        return state.place_founders(targets, None);
    }

    if !state.has_token() {
        certify(state, targets)?;
        if state.route.is_none()
            && state.client(QUESTION_LIMIT)?.stream(Call::get("/healthz")).await.is_err()
        {
            output::say("the API is not reachable from here, so it is used through SSH");
            state.route = api_route(targets, true, None);
        }
    }

    let client = state.client(if will_start { QUESTION_LIMIT } else { limit })?;
    let reading = Box::pin(read(state, &client));
    let cluster = if will_start { reading.await } else { needing_quorum(&client, reading).await };
    match cluster {
        Ok(cluster) => {
            state.place_founders(targets, Some(&cluster))?;
            replace::assign(targets, &cluster, &Node::list(&client).await?)
        }
        Err(failure) if !matches!(failure.exit, Exit::Unavailable | Exit::TimedOut) => Err(failure),
        Err(_) if will_start => state.place_founders(targets, None),
        Err(failure) => Err(failure.hint(
            "if the API's port is closed, add --over-ssh; if most replicas are gone for good, first run \
             `palisade cluster recover /var/lib/palisade` on a survivor",
        )),
    }
}

/// Reads the members, and checks that this is the machines' cluster and that the caller is its admin.
pub(super) async fn read(state: &State, client: &Client) -> Outcome<Cluster> {
    require_admin(client).await.map_err(|failure| match failure.exit {
        Exit::Denied if state.has_token() => failure
            .note(format!("the token is that of context {:?}", state.context.name))
            .hint("to get an admin token through SSH, name a new context with --as NAME"),
        _ => server_login::explain_refusal(failure),
    })?;

    let cluster = Cluster::read_from_leader(client).await?;
    if cluster.id != state.record.cluster {
        let detail = format!(
            "the machines have cluster {}, but {} responds at their replicas' addresses",
            state.record.cluster, cluster.id
        );
        return Err(Failure::new(Exit::Conflict, detail)
            .hint("check where those addresses lead, or add --over-ssh"));
    }
    Ok(cluster)
}

async fn require_admin(client: &Client) -> Outcome {
    let caller = client.call(Call::get(format!("{BASE}/auth/whoami"))).await?.body;
    if caller["roles"].as_array().into_iter().flatten().any(|role| role == "cluster-admin") {
        return Ok(());
    }
    Err(Failure::new(Exit::Denied, "this command needs the role cluster-admin"))
}

/// Creates and saves a token in the local user's name, unless this workstation has one.
pub(super) async fn sign_in(state: &mut State, targets: &[Target], limit: Duration) -> Outcome {
    if state.has_token() {
        return Ok(());
    }
    certify(state, targets)?;

    let user = replace::plain_name(&std::env::var("USER").unwrap_or_default());
    let owner = if is_name(&user) { &user } else { "installer" };
    state.context.token = server_login::create_admin_token(&state.client(limit)?, owner).await?;
    state.context.identity_pem = None;
    state.save_context()
}

fn certify(state: &mut State, targets: &[Target]) -> Outcome {
    let holders = targets.iter().filter(|target| target.holds_replica());
    let logins: Vec<Login<'_>> = holders.map(|target| target.machine.login()).collect();
    let (_, certificate) = server_login::ask_any(&logins, Login::certify_admin)?;
    state.context.identity_pem = Some(certificate);
    Ok(())
}
