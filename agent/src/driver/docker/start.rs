//! Starts a run: checks the spec, gets the image, creates the container and starts it.

use std::{fs, os::unix::fs::DirBuilderExt, path::Path, sync::Arc};

use bollard::{models::ContainerCreateBody, query_parameters::CreateContainerOptions};
use futures::{FutureExt, future::join};
pub(super) use palisade_node_config::container::ENGINE_AWAITED;
use palisade_node_config::{
    instance::{BINDING_LIMITS_LABEL, Role, Settings, instance_of},
    volume_names::image_path,
};
use palisade_proto::agent::Container;
use tokio::time::timeout;

use super::{
    ENGINE_UNAVAILABLE, Inner, PENDING_AFTER,
    api::{self, Image, Inspected},
    attach,
    connection::Connection,
    create::{self, Plan},
    devices, kvm, lock, now_ms,
    record::{Entry, Record, instances_dir},
    reuse,
    subpaths::{self, Subpaths},
};
use crate::{
    driver::{
        Cause, Ended, Problem, SignalName, Start,
        attach::Client,
        boot_id_or_empty, id_is_sound,
        prepare::{STOP_GRACE_MS_DEFAULT, io_problem, ports_are_free},
    },
    fence::Fence,
};

/// The code of a task whose instance's network has just ended.
pub(super) const NETWORK_AWAITED: &str = "NETWORK_AWAITED";
/// The code of a task whose predecessor still runs with the volumes of its image.
pub(super) const PREDECESSOR_AWAITED: &str = "IMAGE_VOLUME_IN_USE";

impl Inner {
    pub(super) async fn start(self: Arc<Self>, start: Start) -> Result<(), Problem> {
        // Without an engine the attempt below says why.
        let _ = timeout(PENDING_AFTER, self.connected()).await;
        match self.try_start(&start).await {
            Err(problem) if problem.code == ENGINE_UNAVAILABLE => {
                self.expects_engine.store(true, std::sync::atomic::Ordering::Relaxed);
                if self.engine().is_ok() {
                    tokio::time::sleep(PENDING_AFTER).await;
                }
                Err(Problem::new(ENGINE_AWAITED, problem.message))
            }
            other => other,
        }
    }

    async fn try_start(self: &Arc<Self>, start: &Start) -> Result<(), Problem> {
        let spec = &start.spec;
        let container = spec.container.as_ref().filter(|_| id_is_sound(&spec.id));
        let container = container.ok_or_else(|| {
            Problem::new("INVALID_SPEC", "the spec has no image, or an invalid id")
        })?;
        if self.entry(&spec.id).map_or(Ok(false), |entry| was_started(&entry.get(), start))? {
            return Ok(());
        }
        self.settings.admit(spec)?;
        let engine = self.engine()?;
        // Creating a network takes Docker over twenty runs of iptables, one after another.
        let resolve = self.image_for(&engine, start, container);
        let (resolved, network) = Box::pin(join(resolve, engine.prepare_network(spec))).await;
        let (mut image, digest) = resolved?;
        network?;
        let settings = &crate::driver::settings::of(spec);
        self.volumes.admit_pull(spec, image.config.as_ref())?;
        engine.add_health_check(&mut image, settings).await?;
        let joined = self.network_to_join(&engine, settings).await?;
        let container = &super::ports::with_exposed(container, settings, &image, joined.as_ref())?;
        let record = Record { digest, ..new_record(&engine, start, container, &image)? };
        let record = with_settings(record, (start, settings), &image, joined.as_ref());
        self.await_predecessor(&record).await?;
        let client = self.clients.claim(spec).await?;

        let dir = instances_dir(&self.context.dir).join(&spec.id);
        let entry = lock(&self.entries)
            .entry(spec.id.clone())
            .or_insert_with(|| Entry::new(dir, Record { run: 0, ..record.clone() }))
            .clone();
        let _starting = entry.starting.lock().await;
        if was_started(&entry.get(), start)? {
            return Ok(());
        }
        if spec.driver == palisade_node_config::wire::PULL_ONLY {
            return pulled(&entry, record).await;
        }
        let _permit = self.starts.acquire().await;
        let files = entry.dir.join("files");
        let made = fs::DirBuilder::new().recursive(true).mode(0o700).create(&files);
        made.map_err(|error| io_problem("cannot prepare the instance", &error))?;
        let plan = Plan {
            context: &self.context,
            start,
            container,
            image: &image,
            volumes: self.volumes.of(record.volume_owner()),
            volume_owner: record.volume_owner(),
            has_selinux: engine.has_selinux,
            is_podman: engine.is_podman,
            settings,
            joined: joined.and_then(|network| network.container),
            stop_grace_ms: record.stop_grace_ms,
        };
        let mut body = plan.body(&files)?;
        client.iter().for_each(|client| attach::configure(&mut body, client));
        engine.attach(spec, &mut body)?;
        engine.fill_volumes(&self.context.node_id, (spec, settings), &image).await?;
        let record = self.provide_pinned((&engine, &entry), record, start, (body, image)).await?;
        let new = record.container.clone().filter(|_| record.earlier.is_none());
        let started = self.launch((&engine, &entry), record, start, client).await;
        match (&started, new) {
            (Ok(()), _) if entry.read(Record::is_running) => {
                self.spawn(self.clone().supervise(entry.clone()))
            }
            (Err(_), Some(id)) => _ = self.discard(&engine, &id).await,
            _ => {}
        }
        started
    }

    /// The image of a run with its configuration, and its digest.
    async fn image_for(
        self: &Arc<Self>,
        engine: &Arc<Connection>,
        start: &Start,
        container: &Container,
    ) -> Result<(Image, String), Problem> {
        let (mut image, digest) = self.resolve(engine, start, container).await?;
        Box::pin(engine.complete_config(&mut image, &start.spec.id)).await?;
        if let Err(problem) = self.ledger.lock().await.runs_as(&image.id, &container.image).await {
            tracing::warn!(%problem, "cannot note the name of an image");
        }
        Ok((image, digest))
    }

    /// `SAFE-1` The control plane does not wait for a predecessor whose node was lost.
    async fn await_predecessor(&self, record: &Record) -> Result<(), Problem> {
        let Some(owner) = &record.volumes_of else { return Ok(()) };
        let writes = |other: &Record| {
            let shares = other.id != record.id && other.volume_owner() == owner;
            (shares && other.is_running()).then(|| other.id.clone())
        };
        let Some(id) = self.all().iter().find_map(|entry| entry.read(writes)) else {
            return Ok(());
        };
        tokio::time::sleep(PENDING_AFTER).await;
        let why = format!("waiting for {id} to stop before taking over its data");
        Err(Problem::new(PREDECESSOR_AWAITED, why))
    }

    fn subpaths(&self, start: &Start) -> Subpaths {
        Subpaths::of(&self.context.dir, &start.spec, &crate::driver::settings::of(&start.spec))
    }

    /// As [`Inner::provide`], with the sources of its subpaths in place. The end of the run releases them.
    async fn provide_pinned(
        &self,
        place: (&Connection, &Entry),
        record: Record,
        start: &Start,
        request: (ContainerCreateBody, Image),
    ) -> Result<Record, Problem> {
        let provided = match self.subpaths(start).pin().await {
            Ok(()) => self.provide(place, record, start, request).await,
            Err(problem) => Err(problem),
        };
        if provided.is_err() {
            subpaths::release(&self.context.dir, &start.spec.id).await;
        }
        provided
    }

    /// Completes a record with a container that is ready to start: that of the previous run, or else a new one.
    async fn provide(
        &self,
        (engine, entry): (&Connection, &Entry),
        mut record: Record,
        start: &Start,
        (mut body, image): (ContainerCreateBody, Image),
    ) -> Result<Record, Problem> {
        let (spec, last) = (&start.spec, entry.get());
        let settings = crate::driver::settings::of(spec);
        let keeps = reuse::is_wanted(&settings);
        if record.keeps_image_volumes || settings.role == Role::Sidecar {
            self.volumes.require(engine, record.volume_owner(), &body).await?;
        }
        engine.add_network_defaults(&mut body).await?;
        let own = &settings.container.device_requests;
        let requests = devices::requests(own, &spec.assigned_devices, engine.is_podman);
        engine.add_device_requests(&requests, &mut body).await?;
        kvm::add(&self.settings, &settings.container, Path::new(kvm::DEVICE), &mut body);
        engine.add_remote_volumes(start, &settings, &mut body).await?;
        engine.label_config(spec, &mut body).await?;
        engine.add_defaults(spec, &mut body)?;
        let found = if keeps { engine.reusable(&last, spec, &body).await? } else { None };
        let (id, not_enforced) = if let Some(Inspected { id, state, config, .. }) = found {
            ports_are_free(start)?;
            engine.give_content(&id, &config.user, spec, self.subpaths(start)).await?;
            let (started_at, oom_killed) = (state.started_at, state.oom_killed);
            record.earlier = Some(reuse::Earlier { started_at, oom_killed });
            (id, last.not_enforced)
        } else {
            self.free_name(engine, start).await?;
            self.create_filled(engine, start, body, image).await?
        };
        let (kept, previous) = (keeps.then(|| id.clone()), last.end.or(last.previous));
        Ok(Record {
            container: Some(id),
            lost_name: if record.earlier.is_some() { last.lost_name } else { String::new() },
            kept,
            not_enforced,
            previous,
            started_at_ms: now_ms(),
            ..record
        })
    }

    /// The record of the container that holds the instance's network, if this one is to join it.
    async fn network_to_join(
        &self,
        engine: &Connection,
        settings: &Settings,
    ) -> Result<Option<Record>, Problem> {
        let Some(id) = &settings.network_of else { return Ok(None) };
        let record = self.entry(id).map(|entry| entry.get());
        if let Some(container) = record.as_ref().and_then(Record::running_container)
            && engine.inspect(container).await?.is_some_and(|found| found.state.is_running())
        {
            return Ok(record);
        }
        tokio::time::sleep(PENDING_AFTER).await;
        Err(Problem::new(NETWORK_AWAITED, "waiting for the instance's network"))
    }

    /// Removes the container of an earlier run, if it is still there.
    async fn free_name(&self, engine: &Connection, start: &Start) -> Result<(), Problem> {
        let name = create::name(&start.spec);
        if let Some(found) = engine.inspect(&name).await? {
            let owner = create::owner(&self.context.node_id, &found.name, &found.config.labels);
            if owner != Some(&start.spec.id) {
                let why = format!(
                    "a container named {name} exists and does not belong to this node; rename or remove it"
                );
                return Err(Problem::new("CONTAINER_NAME_TAKEN", why));
            }
            self.remove_container(engine, &found.id).await?;
        }
        Ok(())
    }

    /// As [`Inner::create`], and adds what the container needs before its start.
    async fn create_filled(
        &self,
        engine: &Connection,
        start: &Start,
        body: ContainerCreateBody,
        image: Image,
    ) -> Result<(String, Vec<String>), Problem> {
        let spec = &start.spec;
        let config = image.config.unwrap_or_default();
        let user = body.user.clone().unwrap_or(config.user);
        let working_dir = body.working_dir.clone().unwrap_or(config.working_dir);
        let (id, not_enforced) = self.create(engine, start, body).await?;
        let fill = async {
            if spec.labels.contains_key(BINDING_LIMITS_LABEL)
                && !self.settings.allow_unenforced_limits
            {
                require_limits(&not_enforced)?;
            }
            if crate::driver::settings::of(spec).role == Role::Network {
                engine.add_idle_program(&id).await?;
            }
            engine.give_content(&id, &user, spec, self.subpaths(start)).await?;
            engine.add_links(&id, &working_dir, &spec.file_entries).await
        };
        if let Err(problem) = fill.await {
            self.discard(engine, &id).await;
            return Err(problem);
        }
        Ok((id, not_enforced))
    }

    /// Returns the new container's id, and the limits that the engine has discarded.
    async fn create(
        &self,
        engine: &Connection,
        start: &Start,
        mut body: ContainerCreateBody,
    ) -> Result<(String, Vec<String>), Problem> {
        let name = create::name(&start.spec);
        ports_are_free(start)?;
        let options =
            CreateContainerOptions { name: Some(name), ..CreateContainerOptions::default() };
        let mut created = engine.docker.create_container(Some(options.clone()), body.clone()).await;

        // Most file systems cannot limit a container's size. Only an attempt shows that.
        let mut not_enforced = Vec::new();
        let has_size = body.host_config.as_mut().and_then(|host| host.storage_opt.take()).is_some();
        let refusal =
            created.as_ref().err().filter(|error| has_size && api::status(error).is_some());
        if let Some(problem) = refusal.map(|error| api::problem("size", error)) {
            not_enforced.push(problem.message);
            created = engine.docker.create_container(Some(options), body).await;
        } else if has_size && engine.ignores_size {
            not_enforced.push("size: Docker's containerd image store has no quotas".to_owned());
        }

        let created =
            created.map_err(|error| api::problem("cannot create the container", &error))?;
        let limits = created.warnings.iter().filter(|text| text.contains("does not support"));
        not_enforced.extend(limits.map(|text| api::shortened(text)));
        Ok((created.id, not_enforced))
    }

    /// Records a container and starts it.
    async fn launch(
        self: &Arc<Self>,
        (engine, entry): (&Arc<Connection>, &Arc<Entry>),
        record: Record,
        start: &Start,
        client: Option<Client>,
    ) -> Result<(), Problem> {
        let id = record.container.clone().unwrap_or_default();
        entry.store(|stored| stored.clone_from(&record)).await?;
        let refused = |problem| {
            let mut problem = not_started(problem);
            // `SEC-12`: the engine quotes the command, and the record is a file.
            let values = start.secrets.values().map(|value| value.reveal());
            problem.message = crate::mask::hide_parts(&problem.message, values);
            self.finish(engine, entry, Cause::NotStarted(problem), None).map(Ok)
        };
        let attached = match client {
            Some(client) => match attach::open(engine, &id, &client).await {
                Ok(stream) => Some((stream, client)),
                Err(problem) => return refused(problem).await,
            },
            None => None,
        };
        match engine.docker.start_container(&id, None).await {
            Err(error) if api::status(&error).is_some() => {
                return refused(api::problem("cannot start the container", &error)).await;
            }
            // Without a response it may or may not run. Its supervisor finds out.
            Err(error) => {
                tracing::warn!(instance = record.id, %error, "the start was not confirmed")
            }
            Ok(()) => match engine.inspect(&id).await {
                Ok(Some(found)) => self.note_running(engine, entry, &found).await,
                Ok(None) => {}
                Err(problem) => tracing::warn!(instance = record.id, %problem, "cannot inspect"),
            },
        }
        if self.asks_for_name(&record.id) {
            self.update_names().await;
        }
        if let Some((stream, client)) = attached {
            self.relay((engine.clone(), entry.clone()), stream, client);
        }
        Ok(())
    }
}

/// Ends a run whose only purpose was to get its image.
async fn pulled(entry: &Entry, record: Record) -> Result<(), Problem> {
    let made = fs::DirBuilder::new().recursive(true).mode(0o700).create(&entry.dir);
    made.map_err(|error| io_problem("cannot prepare the instance", &error))?;
    let (run, cause, at_ms) = (record.run, Cause::Exited, now_ms());
    let end =
        Some(Ended { run, cause, code: 0, signal: 0, at_ms, out_of_memory: false, ran_ms: 0 });
    entry.store(|stored| *stored = Record { end: end.clone(), ..record.clone() }).await
}

/// Whether this run was started before. An error if it cannot follow the recorded one.
fn was_started(last: &Record, start: &Start) -> Result<bool, Problem> {
    if last.run > start.run {
        return Err(Problem::new("STALE_START", "a later run has already started"));
    }
    if last.run < start.run && last.is_running() {
        return Err(Problem::new("STILL_RUNNING", "the previous run's container is still running"));
    }
    Ok(last.run == start.run && last.container.is_some())
}

fn new_record(
    engine: &Connection,
    start: &Start,
    container: &Container,
    image: &Image,
) -> Result<Record, Problem> {
    let spec = &start.spec;
    let signal = SignalName::parse(&spec.stop_signal).ok_or_else(|| {
        Problem::new("INVALID_SPEC", format!("unknown stop signal `{}`", spec.stop_signal))
    })?;
    let of_image = image.config.as_ref().and_then(|config| SignalName::parse(&config.stop_signal));
    let ports = create::ports(spec, container).filter(|_| !container.host_network);
    let writable = spec.mounts.iter().filter(|mount| !mount.read_only);
    Ok(Record {
        writable_host_paths: Some(writable.map(|mount| mount.host_path.clone().into()).collect()),
        created_at_ms: now_ms(),
        task: crate::driver::settings::task(spec),
        id: spec.id.clone(),
        run: start.run,
        restarts: start.restarts,
        spec_version: spec.spec_version,
        fence: Fence::of(spec.fence.as_ref()),
        stop_signal: of_image.filter(|_| signal == SignalName::Term).unwrap_or(signal),
        stop_grace_ms: if spec.stop_grace_ms == 0 {
            STOP_GRACE_MS_DEFAULT
        } else {
            spec.stop_grace_ms
        },
        socket: engine.socket.clone(),
        boot_id: boot_id_or_empty(),
        outlives_engine: engine.keeps_containers,
        ports: ports.map(|(_, on_node, inner)| (on_node, inner)).collect(),
        named_ports: container.ports.clone().into_iter().collect(),
        ..Record::default()
    })
}

/// Adds what depends on a task's settings to its record.
fn with_settings(
    mut record: Record,
    (start, settings): (&Start, &Settings),
    image: &Image,
    joined: Option<&Record>,
) -> Record {
    let config = image.config.as_ref().filter(|_| settings.container.image_health_check);
    record.image_check = config.and_then(api::Config::health_check);
    record.keeps_image_volumes = settings.container.keeps_image_volumes;
    let held = start.spec.mounts.iter().filter_map(|mount| image_path(&mount.volume_name));
    record.held_image_paths = held.collect();
    record.post_start.clone_from(&settings.container.post_start);
    record.pre_stop.clone_from(&settings.container.pre_stop);
    let task = &record.id[instance_of(&record.id).len()..];
    let owner = settings.container.image_volumes_of.as_ref().map(|id| format!("{id}{task}"));
    record.volumes_of = owner.filter(|id| id_is_sound(id));
    // Probes and tunnels use TCP, and find a port by its number.
    let is_tcp = |name: &String| !settings.ports.get(name).is_some_and(|port| port.udp);
    let mut kinds = start.spec.ports.iter().map(|port| is_tcp(&port.name));
    record.ports.retain(|_| kinds.next().unwrap_or(true));
    if settings.cluster_network {
        // Here a number that is both a port in the container and one on the node means the first.
        let inner: Vec<_> = record.ports.iter().map(|(_, inner)| *inner).collect();
        record.ports.retain(|(on_node, _)| *on_node > 0 && !inner.contains(on_node));
    }
    if let Some(network) = joined {
        (record.has_joined, record.address) = (true, network.address);
        record.ports.clone_from(&network.ports);
    }
    record
}

/// Gives the engine's refusal the code that the `process` driver has for the same cause.
fn not_started(problem: Problem) -> Problem {
    let has = |words: &[&str]| words.iter().any(|word| problem.message.contains(word));
    let code = if has(&["executable file not found", "exec: \"", "exec: \\\""]) {
        "COMMAND_NOT_FOUND"
    } else if has(&["address already in use", "port is already allocated"]) {
        "PORT_IN_USE"
    } else if has(&["unable to find user"]) {
        "USER_UNKNOWN"
    } else {
        return problem;
    };
    Problem::new(code, problem.message)
}

/// Refuses a container whose limit on size, memory or CPU time the engine has discarded. It may discard what only tunes,
/// such as a weight or the limit on swap. The engine reports this only as text.
fn require_limits(not_enforced: &[String]) -> Result<(), Problem> {
    let is_limit = |text: &&String| {
        text.starts_with("size")
            || ["support memory limit", "support CPU CFS"].iter().any(|words| text.contains(words))
    };
    let Some(reason) = not_enforced.iter().find(is_limit) else { return Ok(()) };

    let hint = crate::config::how_to_allow("--driver-option docker.allowUnenforcedLimits=true");
    let message = format!("this node cannot enforce a limit ({reason}); to run without it, {hint}");
    Err(Problem::new("NOT_ALLOWED_ON_NODE", message))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_engine_may_discard_only_what_tunes() {
        let judge = |what: &str| require_limits(&[format!("Your kernel does not support {what}")]);
        assert!(judge("swap limit capabilities. Memory limited without swap.").is_ok());
        assert!(judge("CPU shares or the cgroup is not mounted.").is_ok());
        assert!(judge("CPU CFS scheduler. CPU period/quota discarded.").is_err());

        let refused = judge("memory limit capabilities. Limitation discarded.").unwrap_err();
        assert!(refused.message.contains("docker.allowUnenforcedLimits"), "{refused:?}");
        assert!(require_limits(&["size: no quotas".to_owned()]).is_err());
    }
}
