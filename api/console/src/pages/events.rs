//! The cluster's events, as sentences.

use std::collections::BTreeSet;

use maud::{Markup, html};
use palisade_contract::{api::EventRecord, events::wording};
use serde_json::Value;

use super::{Page, numbered};
use crate::{
    format::{self, Fields as _, abridged, command},
    links::{Links, Target},
    people,
    visit::{Fetched, Visit},
    widgets::{card, nothing, prose, time},
};

/// The kinds of subjects that have a page.
const LINKED: [&str; 6] = ["app", "instance", "job", "node", "volume", "workload"];

pub(super) async fn page(visit: &Visit) -> Fetched<Page> {
    let (records, pager) = numbered::page::<EventRecord>(visit).await?;
    let events = list(visit, &records).await;
    let cli = command(&["event", "ls"], &[("--tenant", &visit.tenant)]);
    Ok(Page::new("Events", cli, card("All events", html! { (events) (pager) })))
}

/// Events, newest first.
pub(super) async fn list(visit: &Visit, events: &[EventRecord]) -> Markup {
    if events.is_empty() {
        return nothing("No events here.");
    }
    let mut subjects = BTreeSet::from_iter(events.iter().map(subject));
    subjects.retain(|(kind, ..)| LINKED.contains(kind));
    let links = Links::check(visit, subjects).await;

    html! {
        ol.events {
            @for event in events.iter().rev() {
                @let sentence = Sentence::of(&with_name(visit, event));
                li {
                    span.muted { (time(visit, &event.at)) }
                    div title=(event.kind) {
                        (sentence.before) strong { (links.to(subject(event), &sentence.name)) } (prose(&sentence.after))
                        @if visit.tenant.is_empty() && !event.tenant.is_empty() {
                            " " span.tag { "tenant " (event.tenant) }
                        }
                    }
                }
            }
        }
    }
}

/// The event, with its author's name in place of the principal.
fn with_name(visit: &Visit, event: &EventRecord) -> EventRecord {
    let mut named = event.clone();
    if let Some(Value::String(author)) = named.data.get_mut("by") {
        *author = people::name(visit, author, &event.tenant);
    }
    named
}

fn subject(event: &EventRecord) -> Target<'_> {
    let path = event.subject.as_str();
    let (kind, key) = path.split_once('/').unwrap_or((path, ""));
    let name = match event.data.text("/name") {
        // There is only one, as of the ingress or the cluster.
        _ if matches!(key, "" | "*") => "",
        "" => key,
        name => name,
    };
    (kind, name, &event.tenant)
}

/// A sentence, split at the name of its subject.
struct Sentence {
    before: String,
    name: String,
    after: String,
}

impl Sentence {
    fn of(event: &EventRecord) -> Self {
        let (about, name, _) = subject(event);
        let (kind, data) = (event.kind.as_str(), &event.data);
        if kind == "workload.applied" {
            return Self::applied(name, data);
        }

        let name = match about {
            "job" => format!("{} {}", data.text("/template"), data.text("/subject")),
            "role-binding" => format!("{} of {}", data.text("/role"), data.text("/principal")),
            "command" => data.text("/kind").to_owned(),
            "finding" => data.text("/check").to_owned(),
            _ => name.to_owned(),
        };
        let noun = match about {
            "api-token" => "API token".to_owned(),
            "ssh-ca" => "SSH CA".to_owned(),
            _ => about.replace('-', " "),
        };
        let before =
            if name.is_empty() { format!("The {noun}") } else { format::capitalized(&noun) + " " };
        Self { before, name, after: format!(" {}{}.", predicate(kind, data), circumstances(data)) }
    }

    fn applied(name: &str, data: &Value) -> Self {
        let text = wording::applied(data) + " ";
        let (before, after) = match text.split_once(&format!(" {name} ")) {
            Some((before, after)) => (format!("{before} "), format!(" {after}")),
            None => (format!("{text}of "), String::new()),
        };
        Self { before, name: name.to_owned(), after: format!("{}.", after.trim_end()) }
    }
}

/// Where, by whom and why.
fn circumstances(data: &Value) -> String {
    let why = ["/message", "/error", "/why", "/decision", "/reason"].map(|field| data.text(field));
    let why = why.into_iter().find(|text| !text.is_empty()).unwrap_or_default();

    let mut text = String::new();
    for (lead, value) in [(" on ", data.text("/nodeName")), (" by ", data.text("/by")), (": ", why)]
    {
        if !value.is_empty() {
            text.push_str(lead);
            text.push_str(&abridged(value.trim_end_matches('.'), 200));
        }
    }
    text
}

fn predicate(kind: &str, data: &Value) -> String {
    if let Some(known) = fixed_predicate(kind, data) {
        return known.to_owned();
    }

    let version = data.number("/version");
    match kind.split_once('.').unwrap_or_default() {
        ("app", "deploying") => format!("began deploy {version}"),
        ("app", "deployed") => format!("completed deploy {version}"),
        ("app", "variables.changed") => "got other variables".to_owned(),
        ("app", "failed") => format!("failed in deploy {version}"),
        ("app", "cancelled") => format!("had deploy {version} cancelled"),
        ("workload", "rollout.completed") => {
            format!("completed the rollout of {}", wording::version(data))
        }
        ("workload", step) if step.starts_with("rollout.") => {
            format!(
                "had the rollout of {} {}",
                wording::version(data),
                step.trim_start_matches("rollout.")
            )
        }
        ("ingress", "address-moved") => {
            format!("moved {} to {}", data.text("/address"), data.text("/name"))
        }
        ("ingress", "address-failed") => format!("could not assign {}", data.text("/address")),
        (_, verb @ ("failed" | "finished" | "expired")) => verb.to_owned(),
        (_, "deleting" | "removing") => "is being removed".to_owned(),
        // Most kinds end in a participle, also those of plugins.
        (_, verb) if is_participle(verb) => format!("was {verb}"),
        _ => format!("had the event `{kind}`"),
    }
}

fn is_participle(verb: &str) -> bool {
    let is_regular = verb.ends_with("ed") && verb.chars().all(|c| c.is_ascii_lowercase());
    is_regular || matches!(verb, "found" | "lost" | "set" | "withdrawn")
}

fn fixed_predicate(kind: &str, data: &Value) -> Option<&'static str> {
    Some(match kind {
        "approval.held" => "was requested",
        "certificate.failed" => "could not be issued",
        "cluster.policy.changed" => "had its harm policy changed",
        "command.finished" if data["state"] != "succeeded" => "did not succeed",
        "credential.kept" => "was kept",
        "instance.lost" => "was lost",
        "instance.reallocation.refused" => "could not be resized",
        "job.cancelling" => "is being cancelled",
        "job.finished" if data["state"] == "failed" => "failed",
        "job.finished" if data["state"] == "cancelled" => "was cancelled",
        "join.token.replayed" => "was used again",
        "join.token.revoked" => "was revoked",
        "principal.signed-in" => "signed in",
        "provider.bootstrap.failed" => "could not be set up",
        "provider.bootstrap.installed" => "got its agent",
        "provider.bootstrap.joined" => "joined the cluster",
        "provider.bootstrap.started" => "is being set up",
        "provider.rejected" => "rejected its credentials",
        "secret-key.current" => "was put into use",
        "ssh-ca.signed" => "had an SSH certificate requested",
        "tenant.torn-down" => "was removed",
        "volume.backedUp" => "was backed up",
        "volume.paired" => "got a standby",
        "volume.promoted" if data.is("/planned") => "switched to its standby",
        "volume.promoted" => "failed over to its standby",
        "volume.switched" => "switched to another copy",
        "volume.takeover.cancelled" => "stopped failing over",
        "volume.takeover.started" => "began to fail over",
        "volume.unsent" => "has writes that its standby lacked",
        "workload.autoscale.limited" => "reached a limit of its autoscaler",
        "workload.pending" => "was waiting for a node",
        "workload.running" => "became healthy",
        _ => return wording::predicate(kind, data),
    })
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn events_read_as_sentences() {
        let exit = json!({ "name": "web-1", "nodeName": "n1", "message": "exited with code 7" });
        let scale =
            json!({ "name": "web", "by": "ada", "reason": "scale", "count": 3, "version": 2 });
        let job = json!({ "template": "up", "subject": "shop", "state": "failed" });
        for (kind, subject, data, wanted) in [
            (
                "instance.failed",
                "instance/in_1",
                exit,
                "Instance web-1 failed on n1: exited with code 7.",
            ),
            ("workload.applied", "workload/wl_1", scale, "ada scaled web to 3 (version 2)."),
            ("job.finished", "job/jb_1", job, "Job up shop failed."),
            ("app.deployed", "app/shop", json!({ "version": 2 }), "App shop completed deploy 2."),
            (
                "ingress.enabled",
                "ingress",
                json!({ "by": "ada" }),
                "The ingress was enabled by ada.",
            ),
            ("pet.adopted", "pet/rex", Value::Null, "Pet rex was adopted."),
            ("pet.bowl.filled", "pet/rex", Value::Null, "Pet rex had the event `pet.bowl.filled`."),
        ] {
            let event = json!({ "seq": 1, "revision": 1, "tenant": "", "at": "", "kind": kind, "subject": subject, "data": data });
            let Sentence { before, name, after } =
                Sentence::of(&serde_json::from_value(event).unwrap());
            assert_eq!([before, name, after].concat(), wanted);
        }
    }
}
