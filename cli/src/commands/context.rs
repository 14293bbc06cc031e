//! `palisade context`: the clusters that this machine knows.

use std::path::{Path, PathBuf};

use clap::Subcommand;
use palisade_client::{
    Address, BASE, Call, Client, Options,
    context_file::{Context as Stored, ContextError, Contexts},
    ssh::Route,
};
use palisade_contract::{Nothing, api::GET_TRUST};
use palisade_contract::{
    id::{NAME_RULE, is_name},
    scope::CLUSTER,
};
use palisade_iam::api::WHOAMI;
use serde_json::{Value, json};

use crate::{
    Global, Session, context_replicas,
    context_setting::SSH,
    output::{self, Cell, Column, Exit, Failure, Format, Outcome, Table, View, computed},
    server_login::{self, Login},
    session, tenant,
};

/// Flags of `context`.
#[derive(Debug, clap::Args)]
pub struct Context {
    #[command(subcommand)]
    verb: Verb,
}

#[derive(Debug, Subcommand)]
enum Verb {
    /// List contexts
    #[command(visible_alias = "list")]
    Ls,
    /// Save --addr, --cacert and a token or --client-cert as a context, if the cluster accepts them; omitted values
    /// come from the current context
    Add {
        /// Context name
        name: String,
        /// Reach the cluster through this SSH server; repeat it for others to try if that is down
        #[arg(long, value_name = "[USER@]HOST", value_parser = destination)]
        ssh: Vec<String>,
        /// SSH configuration file [default: that of ssh]
        #[arg(long, value_name = "FILE", requires = "ssh")]
        ssh_config: Option<PathBuf>,
        /// Read the cluster from the --ssh server, as root on a replica's machine, and create an admin token with this name
        #[arg(long, value_name = "YOUR_NAME", requires = "ssh", value_parser = token_name)]
        admin: Option<String>,
    },
    /// Switch to a context
    Use {
        /// Context name
        name: String,
    },
    /// Set the tenant that the current context uses when you omit --tenant
    SetTenant {
        /// Tenant name, or _ for the cluster itself
        #[arg(required_unless_present = "unset")]
        tenant: Option<String>,
        /// Remove the default tenant
        #[arg(long, conflicts_with = "tenant")]
        unset: bool,
    },
    /// Set the SSH servers through which the current context reaches its cluster; with --addr, also its replicas
    SetSsh {
        /// SSH servers, in the order to try them
        #[arg(value_name = "[USER@]HOST", value_parser = destination, required_unless_present = "unset")]
        destinations: Vec<String>,
        /// SSH configuration file [default: that of ssh]
        #[arg(long, value_name = "FILE", conflicts_with = "unset")]
        ssh_config: Option<PathBuf>,
        /// Connect directly
        #[arg(long, conflicts_with = "destinations")]
        unset: bool,
    },
    /// Show a context, without its token
    Show {
        /// Context name [default: the current context]
        name: Option<String>,
    },
    /// Update the current context with the cluster's replica addresses and CA; --addr finds a cluster that has moved
    Refresh {
        /// Update only the CA, for a context that uses a load balancer or another name
        #[arg(long)]
        keep_addrs: bool,
    },
    /// Remove contexts and their tokens
    #[command(visible_alias = "remove")]
    Rm {
        /// Context names
        #[arg(required = true, value_name = "NAME")]
        names: Vec<String>,
    },
}

impl Context {
    pub(super) fn run(self, global: &Global) -> Outcome {
        let overrides = global.overrides();
        let path = overrides.path()?;
        let contexts = Contexts::load(&path)?;
        let used = overrides.context.clone().or_else(|| contexts.current.clone());
        let none_chosen = || ContextError::NoneChosen { path: path.clone() };
        let tenants = tenant::defaults(&path)?;
        let routes = SSH.all(&path)?;
        let record = |context: &Stored| {
            record(context, used.as_deref(), tenants.get(&context.name), routes.get(&context.name))
        };
        match self.verb {
            Verb::Ls => {
                let records: Vec<Value> = contexts.contexts.iter().map(record).collect();
                output::print_list::<Stores>(global.output, &records)
            }
            Verb::Show { name } => {
                let name = name.or_else(|| used.clone()).ok_or_else(none_chosen)?;
                let record = record(contexts.named(&name, &path)?);
                output::print_one::<Stores>(global.output, &record)
            }
            Verb::Add { name, ssh, ssh_config, admin } => {
                add(global, &path, &name, route(ssh, ssh_config)?, admin.as_deref())
            }
            Verb::Use { name } => {
                let (mut contexts, _lock) = Contexts::hold(&path)?;
                contexts.named(&name, &path)?;
                contexts.current = Some(name.clone());
                contexts.save(&path)?;
                say_done(global, &name, "in use")
            }
            Verb::Refresh { keep_addrs } => {
                refresh(global, &path, &used.ok_or_else(none_chosen)?, keep_addrs)
            }
            Verb::SetTenant { tenant, unset } => {
                let tenant = tenant.as_deref().filter(|_| !unset);
                set_tenant(global, &path, &used.ok_or_else(none_chosen)?, tenant)
            }
            Verb::SetSsh { destinations, ssh_config, unset } => {
                let route = if unset { None } else { route(destinations, ssh_config)? };
                set_ssh(global, &path, &used.ok_or_else(none_chosen)?, route)
            }
            Verb::Rm { names } => {
                let session = Session::new(global.clone());
                session.run(async { remove(&session, &path, &names) })
            }
        }
    }
}

fn destination(text: &str) -> Result<String, String> {
    let is_plain = |c: char| c.is_alphanumeric() || "-_.@:/[]+".contains(c);
    if text.is_empty() || text.starts_with('-') || !text.chars().all(is_plain) {
        return Err("write [USER@]HOST or ssh://[USER@]HOST:PORT, one for each server".to_owned());
    }
    Ok(text.to_owned())
}

fn token_name(text: &str) -> Result<String, String> {
    if is_name(text) { Ok(text.to_owned()) } else { Err(format!("must have {NAME_RULE}")) }
}

fn route(destinations: Vec<String>, config: Option<PathBuf>) -> Outcome<Option<Route>> {
    if destinations.is_empty() {
        return Ok(None);
    }
    let config = config.map(std::path::absolute).transpose();
    let config = config.map_err(|error| Failure::caused("cannot use --ssh-config", &error))?;
    Ok(Some(Route::new(destinations, config)))
}

/// Saves a new context, if the cluster accepts its credentials.
fn add(
    global: &Global,
    path: &Path,
    name: &str,
    route: Option<Route>,
    admin: Option<&str>,
) -> Outcome {
    if !is_name(name) {
        return Err(Failure::usage("invalid context name")
            .hint("use lower-case letters, digits and hyphens, such as prod-eu"));
    }

    let (context, route) = match (admin, route) {
        (Some(admin), Some(route)) => {
            refuse_taken(&Contexts::load(path)?, name)?;
            let context =
                crate::small_runtime()?.block_on(from_server(global, name, &route, admin))?;
            (context, Some(route))
        }
        (_, route) => from_flags(global, name, route)?,
    };

    // Read the file again: it may have changed during the request.
    let (mut contexts, _lock) = Contexts::hold(path)?;
    refuse_taken(&contexts, name)?;
    tenant::set_default(path, name, None)?;
    SSH.set(path, name, route)?;
    let note = contexts.put_new(context);
    contexts.save(path)?;
    say_done(global, name, "added")?;
    note.into_iter().for_each(output::say);
    Ok(())
}

fn refuse_taken(contexts: &Contexts, name: &str) -> Outcome {
    if contexts.get(name).is_some() {
        return Err(Failure::new(Exit::Conflict, format!("context {name:?} already exists"))
            .hint(format!("choose another name, or run: palisade context rm {name}")));
    }
    Ok(())
}

/// A context and its route, from the flags, the environment and the current context.
fn from_flags(
    global: &Global,
    name: &str,
    mut route: Option<Route>,
) -> Outcome<(Stored, Option<Route>)> {
    let resolved = global.overrides().resolve()?;
    if route.is_none() {
        route = Session::new(global.clone()).ssh_route(&resolved)?;
    }
    let budget = global.timeout.unwrap_or(session::BUDGET_DEFAULT);
    let client = session::client(resolved.clone(), route.as_ref(), budget)?;
    crate::small_runtime()?.block_on(client.call(Call::get(format!("{BASE}/auth/whoami"))))?;

    let context = Stored {
        name: name.to_owned(),
        addrs: resolved.addresses.iter().map(ToString::to_string).collect(),
        ca_pem: resolved.ca_pem,
        token: resolved.token.unwrap_or_default(),
        identity_pem: resolved.identity_pem,
    };
    Ok((context, route))
}

/// A context with a new token, for the cluster whose replica is on one of the route's servers.
async fn from_server(global: &Global, name: &str, route: &Route, admin: &str) -> Outcome<Stored> {
    let mut logins = Vec::new();
    for destination in &route.destinations {
        logins.push(Login::new(destination, route.config.as_deref()));
    }
    let (login, replica) = server_login::ask_any(&logins, Login::replica).map_err(|failure| {
        if failure.hint.is_some() {
            failure
        } else {
            failure.hint("--admin needs a replica's machine")
        }
    })?;

    let options = Options {
        addresses: vec![Address::parse(&replica.api_addr).map_err(ContextError::from)?],
        ca_pem: replica.ca_pem.clone(),
        token: None,
        identity_pem: Some(login.certify_admin()?),
        budget: global.timeout.unwrap_or(session::BUDGET_DEFAULT),
    };
    let client = Client::through(options, Some(route))?;
    let status = super::cluster::view::status(&client, false).await;
    let status = status.map_err(server_login::explain_refusal)?;

    Ok(Stored {
        name: name.to_owned(),
        addrs: context_replicas::voters(&status),
        ca_pem: replica.ca_pem,
        token: server_login::create_admin_token(&client, admin).await?,
        identity_pem: None,
    })
}

/// Saves a route once a replica has responded on it. That needs neither a quorum nor valid credentials.
fn set_ssh(global: &Global, path: &Path, name: &str, route: Option<Route>) -> Outcome {
    if route.is_some() {
        let budget = global.timeout.unwrap_or(session::BUDGET_DEFAULT);
        let client = session::client(global.overrides().resolve()?, route.as_ref(), budget)?;
        crate::small_runtime()?.block_on(client.stream(Call::get("/healthz")))?;
    }

    let done = if route.is_some() { "connects through SSH" } else { "connects directly" };
    let (mut contexts, _lock) = Contexts::hold(path)?;
    let mut context = contexts.named(name, path)?.clone();
    // The route was tried with these, and a cluster that has moved needs both at once.
    if let Some(list) = global.overrides().addr.filter(|_| route.is_some()) {
        context.addrs = palisade_client::Address::parse_list(&list)
            .map_err(ContextError::from)?
            .iter()
            .map(ToString::to_string)
            .collect();
        contexts.put(context);
        contexts.save(path)?;
    }
    SSH.set(path, name, route)?;
    say_done(global, name, done)
}

fn set_tenant(global: &Global, path: &Path, name: &str, tenant: Option<&str>) -> Outcome {
    if let Some(tenant) = tenant {
        crate::small_runtime()?.block_on(check_tenant(global, tenant))?;
    }
    let (contexts, _lock) = Contexts::hold(path)?;
    contexts.named(name, path)?;
    tenant::set_default(path, name, tenant)?;
    let done = tenant.map(|tenant| format!("uses tenant {tenant}"));
    say_done(global, name, done.as_deref().unwrap_or("has no default tenant"))
}

/// Checks that the caller can act in a tenant.
async fn check_tenant(global: &Global, tenant: &str) -> Outcome {
    if tenant != CLUSTER && !is_name(tenant) {
        return Err(Failure::usage(format!("a tenant's name must be {NAME_RULE}"))
            .hint("use _ for the cluster itself, or --unset for no default"));
    }
    let client =
        Session::new(global.clone()).client()?.with_default_tenant(Some(tenant.to_owned()));
    let me = client.fetch(WHOAMI, &Nothing {}).await?;
    let has_role = |scope: &str| me.holds.iter().any(|held| held.tenant == scope);
    if !has_role(tenant) && !has_role("") {
        return Err(Failure::new(Exit::Denied, format!("you have no role in tenant {tenant}"))
            .hint("`palisade auth whoami` lists your roles"));
    }
    if tenant == CLUSTER {
        return Ok(());
    }
    match client.call(Call::get(format!("{BASE}/tenants/{tenant}"))).await {
        // A custom role need not allow reading the tenant.
        Err(error) if !error.is("ACCESS_DENIED") => Err(error.into()),
        _ => Ok(()),
    }
}

fn refresh(global: &Global, path: &Path, name: &str, keep_addrs: bool) -> Outcome {
    if super::Session::new(global.clone()).is_behind_a_name() {
        output::say("this context does not use the cluster CA, so there is nothing to refresh");
        return say_done(global, name, "unchanged");
    }
    let (addrs, ca_pem) = crate::small_runtime()?.block_on(refreshed(global))?;
    let (mut contexts, _lock) = Contexts::hold(path)?;
    let mut context = contexts.named(name, path)?.clone();
    context.ca_pem = ca_pem;
    if !keep_addrs {
        context.addrs = addrs;
    }
    contexts.put(context);
    contexts.save(path)?;
    say_done(global, name, "refreshed")
}

/// Fetches the current replica addresses and CA, using the existing context.
async fn refreshed(global: &Global) -> Outcome<(Vec<String>, String)> {
    let client = super::Session::new(global.clone()).client()?;
    let status = super::cluster::view::status(&client, false).await?;
    let mut addrs: Vec<String> = status
        .members
        .iter()
        .map(|member| &member.api_addr)
        .filter(|addr| !addr.is_empty())
        .map(|addr| format!("https://{addr}"))
        .collect();
    addrs.sort();
    if addrs.is_empty() {
        return Err(Failure::new(Exit::Error, "the cluster returned no replica addresses"));
    }
    let ca_pem = client.fetch(GET_TRUST, &Nothing {}).await?.value.ca_pem;
    if ca_pem.is_empty() {
        return Err(Failure::new(Exit::Error, "the cluster returned no CA"));
    }
    Ok((addrs, ca_pem))
}

/// Removes all the contexts, or none if a name is unknown.
fn remove(session: &Session, path: &Path, names: &[String]) -> Outcome {
    let (mut contexts, _lock) = Contexts::hold(path)?;
    names.iter().try_for_each(|name| contexts.named(name, path).map(drop))?;
    for name in names {
        contexts.remove(name);
        contexts.current.take_if(|current| current == name);
    }
    contexts.save(path)?;
    for name in names {
        tenant::set_default(path, name, None)?;
        SSH.set(path, name, None)?;
    }
    session.each(names).try_for_each(|name| {
        super::node::print_change::<Stores>(
            session,
            &json!({ "name": name }),
            name,
            "removed",
            false,
        )
    })
}

fn say_done(global: &Global, name: &str, done: &str) -> Outcome {
    match global.output {
        Format::Table | Format::Wide => output::data(format!("context/{name} {done}\n").as_bytes()),
        format => output::print_one::<Stores>(format, &json!({ "name": name })),
    }
}

fn record(
    context: &Stored,
    used: Option<&str>,
    tenant: Option<&String>,
    route: Option<&Route>,
) -> Value {
    json!({
        "name": context.name,
        "current": used == Some(context.name.as_str()),
        "tenant": tenant,
        "addrs": context.addrs,
        "ssh": route,
        "token": if context.token.reveal().is_empty() { "none" } else { "set" },
        "certificate": if context.identity_pem.is_some() { "set" } else { "none" },
        "caPem": context.ca_pem,
    })
}

/// How contexts are shown.
struct Stores;

impl View for Stores {
    const KIND: &'static str = "context";

    fn table(contexts: &[Value], wide: bool) -> Table {
        let columns = [
            computed("CURRENT", |one| if one["current"] == true { "*" } else { " " }.to_owned()),
            Column::text("NAME", "/name"),
            Column::new("REPLICAS", Cell::List("/addrs")),
            Column::text("TOKEN", "/token"),
            Column::text("CERTIFICATE", "/certificate"),
            Column::text("TENANT", "/tenant"),
            Column::new("SSH", Cell::List("/ssh/destinations")),
        ];
        output::tabulate(contexts, wide, &columns)
    }
}
