//! The sweeps on a job's page. One can have a million copies, so the page summarizes it and lists only some.

use maud::{Markup, html};
use palisade_jobs::api::{JobRecord, Selection, StepCounts, SweepRecord};

use super::jobs;
use crate::{
    format, unfold,
    visit::Visit,
    widgets::{self, card, facts},
};

/// The graph has a box for each copy only up to this many.
const COPIES_DRAWN_MAX: u32 = 16;
/// The choices of copies to list, which the parameter `copies` names.
const CHOICES: [(&str, Selection); 3] = [
    ("Failed copies", Selection::Failed),
    ("Running copies", Selection::Running),
    ("All copies", Selection::All),
];

/// Which copies the page lists, if the job has too many to show them all.
pub(super) fn listed_copies(visit: &Visit, job: &JobRecord) -> Option<Selection> {
    let counts = || job.sweeps.iter().map(|sweep| sweep.copies);
    if counts().map(|copies| copies.total).sum::<u32>() <= COPIES_DRAWN_MAX {
        return None;
    }
    let default = if counts().any(|copies| copies.failed > 0) {
        Selection::Failed
    } else if counts().any(|copies| copies.running > 0) {
        Selection::Running
    } else {
        Selection::All
    };
    let mut choices = CHOICES.into_iter().map(|(_, copies)| copies);
    Some(choices.find(|copies| format::word(copies) == visit.at.param("copies")).unwrap_or(default))
}

/// Links that choose other copies to list.
pub(super) fn tabs(visit: &Visit, listed: Selection) -> Markup {
    widgets::tabs(CHOICES.map(|(label, copies)| {
        let href = visit.at.with(&[("copies", &format::word(&copies)), ("cursor", "")]);
        (label.to_owned(), href, copies == listed)
    }))
}

/// A sweep's progress, its failed indexes and their commonest reasons. Each index links to that copy's log.
pub(super) fn summary(visit: &Visit, sweep: &SweepRecord) -> Markup {
    let StepCounts { total, queued, running, done, failed, cancelled } = sweep.copies;
    let states = [
        ("failed", failed),
        ("done", done),
        ("running or waiting for a node", running),
        ("queued", queued),
        ("cancelled", cancelled),
    ];
    let counts = states.into_iter().filter(|(_, count)| *count > 0);
    let counts = counts.map(|(state, count)| format!("{} {state}", format::count(count.into())));
    let percent = (u64::from(done + failed) * 100).checked_div(total.into()).unwrap_or(0);

    let unlisted = u64::from(failed).saturating_sub(sweep.failed_indexes.len() as u64);
    let indexes = html! {
        @for index in &sweep.failed_indexes {
            a href=(visit.at.with(&[("step", &format!("{}.{index}", sweep.step))])) { (index) } " "
        }
        @if unlisted > 0 { "and " (format::count(unlisted)) " more" }
    };
    let reasons = html! {
        @for reason in &sweep.reasons {
            div { (format::count(reason.count.into())) " × " (unfold::message(&reason.reason)) }
        }
    };
    let body = html! {
        (facts(&[
            ("Finished", html! { (percent) "%" }),
            ("Succeeded", jobs::counts_bar(sweep.copies)),
            ("States", html! { (Vec::from_iter(counts).join(", ")) }),
        ]))
        @if failed > 0 {
            (facts(&[("Failed indexes", indexes)]))
            (facts(&[("Commonest reasons", reasons)]))
        }
    };
    card(&format!("Sweep {}", sweep.step), body)
}
