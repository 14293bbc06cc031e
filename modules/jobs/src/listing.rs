//! Lists the steps of a job, each sweep after its copies.

use std::rc::Rc;

use palisade_contract::{Context, Result, method::Records};
use palisade_scheduler::dag;
use palisade_state::View;

use crate::{
    JobState, StepRecord, StepRef,
    process::waiting::Explainer,
    records, responses,
    sweep::copies::{Copies, Selection},
};

/// The kind that a sweep's own step shows. Its copies show that of their executor.
pub(crate) const JOIN_KIND: &str = "batch.join";
const ID_DIGITS: usize = 5;

/// Which steps to list.
pub(crate) struct Filter {
    /// A step, which includes its copies, or one copy.
    pub name: Option<String>,
    pub copies: Selection,
    /// The lowest position.
    pub first: u32,
}

/// The index in the name of a copy of `step`.
pub(crate) fn copy_index(name: &str, step: &dag::Step) -> Option<u32> {
    let digits = name.strip_prefix(step.id.as_str())?.strip_prefix('.')?;
    digits.parse().ok().filter(|index: &u32| step.copies.is_some() && index.to_string() == digits)
}

struct Listing<'a> {
    view: &'a View,
    job: String,
    steps: Vec<dag::Step>,
    filter: Filter,
    explainer: Explainer<'a>,
    digits: usize,
}

/// How many positions the copies of a step take. They are reserved, so that an id does not change when a count becomes known.
fn reserved(step: &dag::Step) -> u32 {
    step.copies.map_or(0, dag::Copies::most)
}

pub(crate) fn steps<'a>(
    cx: &'a Context,
    view: &'a View,
    job: String,
    filter: Filter,
) -> Result<Records<'a, StepRecord>> {
    let steps = records::all_steps(view, &job)?;
    let (mut starts, mut end) = (Vec::new(), 0);
    for step in &steps {
        starts.push(end);
        end += reserved(step) + 1;
    }
    let digits = end.to_string().len().max(ID_DIGITS);
    let explainer = Explainer::new(cx, view, Some(job.clone()));
    let listing = Rc::new(Listing { view, job, steps, filter, explainer, digits });
    Ok(Box::new((0..).zip(starts).flat_map(move |(at, start)| {
        listing
            .clone()
            .of_step(at, start)
            .unwrap_or_else(|error| Box::new([Err(error)].into_iter()))
    })))
}

impl<'a> Listing<'a> {
    fn id(&self, position: u32) -> String {
        format!("{position:0digits$}", digits = self.digits)
    }

    /// The records of the step at `at`, whose first position is `start`.
    fn of_step(self: Rc<Self>, at: u32, start: u32) -> Result<Records<'a, StepRecord>> {
        let (step, filter) = (&self.steps[at as usize], &self.filter);
        let position = start + reserved(step);
        let only = filter.name.as_deref().and_then(|name| copy_index(name, step));
        let is_named = filter.name.as_ref().is_none_or(|name| {
            step.id
                .strip_prefix(name.as_str())
                .is_some_and(|rest| rest.is_empty() || rest.starts_with('.'))
        });
        if position < filter.first || (!is_named && only.is_none()) {
            return Ok(Box::new(std::iter::empty()));
        }
        let mut own = responses::step(self.view, &self.job, &self.steps, at)?;
        own.id = self.id(position);
        if step.copies.is_none() {
            return Ok(Box::new([self.explainer.step(own, at)].into_iter()));
        }

        let mut template = StepRecord { queue: None, ..own.clone() };
        template.output.clear();
        template.message = match own.state.known() {
            Some(JobState::Running) if step.slot.is_some() => "waiting for a slot".to_owned(),
            _ if own.started_at.is_none() => own.message.clone(),
            _ => String::new(),
        };
        JOIN_KIND.clone_into(&mut own.kind);
        if own.state == JobState::Running {
            // It waits for its copies, as for dependencies.
            own.state = JobState::Queued.into();
        }
        let own = is_named.then_some(Ok(own));
        if filter.copies == Selection::None {
            return Ok(Box::new(own.into_iter()));
        }

        let mut copies = Copies::read(self.view, StepRef { job: self.job.clone(), step: at })?;
        let first = filter.first.saturating_sub(start).max(only.unwrap_or(0));
        let indexes = copies.candidates(filter.copies, first);
        let indexes = indexes.take_while(move |index| only.is_none_or(|only| only == *index));
        let records = indexes.filter_map(move |index| {
            let record = copies.record(&template, index, self.filter.copies, &self.explainer);
            Some(
                record
                    .transpose()?
                    .map(|record| StepRecord { id: self.id(start + index), ..record }),
            )
        });
        Ok(Box::new(records.chain(own)))
    }
}
