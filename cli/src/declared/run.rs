//! Makes the calls of a declared command, waits for completion, and prints the result.

use std::ops::ControlFlow;

use clap::FromArgMatches;
use palisade_client::{Call, Client, typed::plain};
use palisade_contract::{
    Verb,
    cli::{ArgShape, CliWait, Progress},
    fields,
};
use serde_json::Value;

use super::{Invocation, request::Input, table};
use crate::{
    Session,
    commands::{
        approval::is_held,
        copies,
        schedule_run::{self, ScheduleRun},
    },
    output::{self, Exit, Failure, Format, Layout, Outcome},
    session::Narrow,
    watch::watch_as,
};

impl Invocation<'_> {
    pub(super) async fn execute(&self, session: &Session) -> Outcome {
        if self.command.spec.method == schedule_run::METHOD {
            let command = ScheduleRun::from_arg_matches(self.given)
                .map_err(|error| Failure::usage(error.to_string()))?;
            return Box::pin(command.run(session)).await;
        }

        for input in session.each(&self.inputs()?) {
            let call = self.call(input)?;
            if self.command.method.list {
                self.list(session, call).await?;
                continue;
            }
            let client = session.client()?;
            let answer = client.call(call).await?;
            let spec = &self.command.spec;
            let no_wait = (spec.wait.is_some() || spec.has_no_wait) && self.is_set("no-wait");
            if is_held(session, &answer, no_wait).await? {
                if let Some(wait) = self.command.spec.wait.as_ref().filter(|_| !no_wait) {
                    let last =
                        Box::pin(self.wait(session, &client, wait, input, Value::Null)).await;
                    crate::committed::waited(last)?;
                }
                continue;
            }
            let (mut record, mut done) = (answer.body, self.command.spec.done);
            let planned = record["plannedChanges"].as_array().into_iter().flatten();
            planned.filter_map(Value::as_str).for_each(output::say);
            if self.group.spec.name == copies::GROUP || self.command.binding.verb != Verb::Get {
                let warnings = record["warnings"].as_array().into_iter().flatten();
                for warning in warnings {
                    output::warn(output::Harmless, output::cell(warning, ""));
                }
            }
            match &self.command.spec.wait {
                Some(wait) if self.is_set("no-wait") => done = done.and(Some(wait.started)),
                Some(wait) if !self.is_set("dry-run") => {
                    let last = self.wait(session, &client, wait, input, record.clone()).await;
                    let Some(last) = crate::committed::waited(last)? else {
                        self.print(session, input, &record, done.and(Some(wait.started)))?;
                        continue;
                    };
                    if let Some(text) = (wait.warning)(&last) {
                        output::warn(output::Harmless, text);
                    }
                    // After a removal, the last poll can find a successor with the same name.
                    let is_removal = self.command.binding.verb == Verb::Delete;
                    if !is_removal || session.format() != Format::Name {
                        record = last;
                    }
                }
                _ => {}
            }
            self.print(session, input, &record, done)?;
            if let Some(remark) = (self.command.spec.remark)(&record) {
                output::say(remark);
            }
        }
        Ok(())
    }

    fn layout(&self) -> Layout {
        table::layout(&self.group.spec, &self.command.spec)
    }

    async fn list(&self, session: &Session, call: Call) -> Outcome {
        let narrow = Narrow::from_arg_matches(self.given)
            .map_err(|error| Failure::usage(error.to_string()))?;
        if self.is_set("watch") {
            return watch_as(session, narrow.say(call), self.layout()).await;
        }
        let mut records = session.client()?.list(narrow.say(call)).await?;
        if !self.command.spec.has_server_order {
            records = narrow.ordered(records);
        }

        let count = records.len();
        if self.group.spec.name == copies::GROUP && copies::are_folded(session.format()) {
            records.retain(|volume| volume.get("snapshots").is_none());
        }
        self.layout().print_list(session.format(), &records)?;
        copies::say_folded(count - records.len());
        Ok(())
    }

    /// Polls the record until the change is complete, and returns its last version.
    pub(super) async fn wait(
        &self,
        session: &Session,
        client: &Client,
        wait: &CliWait,
        input: &Input,
        response: Value,
    ) -> Outcome<Value> {
        let missing = || Failure::new(Exit::Error, format!("there is no command {}", wait.poll));
        let show = self.group.find(wait.poll).ok_or_else(missing)?;
        let known = fields::names(&show.method);
        let mut key = Input::new();
        let mut hint = format!("palisade {} {}", self.group.spec.name, wait.poll);
        for field in show.binding.parameters() {
            // A change that creates the record has its name only in the response.
            let named = || ["name", "id"].iter().find_map(|field| response.get(field));
            let value = input.get(field).or_else(|| response.get(field)).or_else(named);
            key.extend(value.map(|value| (field.to_owned(), value.clone())));
            hint.extend(value.map(|value| format!(" {}", plain(value))));
        }
        // A method without that field can still change a tenant's record.
        let tenant = if fields::names(&self.command.method).contains("tenant") {
            input.get("tenant")
        } else {
            response.get("tenant").filter(|tenant| tenant.as_str() != Some(""))
        };
        if let Some(tenant) = tenant.filter(|_| known.contains("tenant")) {
            key.insert("tenant".to_owned(), tenant.clone());
        }
        // A finished put needs no poll, which the caller's role may not allow.
        let is_put =
            self.command.binding.verb == Verb::Put && (wait.progress)(&response) == Progress::Done;
        let is_delete = self.command.binding.verb == Verb::Delete;
        let poll =
            async || {
                let record = match client.call(show.call(key.clone(), false)?).await {
                    Err(error)
                        if (is_delete && error.is("NOT_FOUND"))
                            || (is_put && error.is("ACCESS_DENIED")) =>
                    {
                        return Ok(ControlFlow::Break(response.clone()));
                    }
                    answer => answer?.body,
                };
                match (wait.progress)(&record) {
                    Progress::Done => Ok(ControlFlow::Break(record)),
                    Progress::Waiting(state) => Ok(ControlFlow::Continue(state)),
                    Progress::Failed(reason) => Err(Failure::new(Exit::Error, reason)
                        .hint(format!("`{hint}` shows the details"))),
                }
            };
        session.until(&hint, poll).await
    }

    fn print(
        &self,
        session: &Session,
        input: &Input,
        record: &Value,
        done: Option<&str>,
    ) -> Outcome {
        let (spec, layout, is_dry) = (&self.command.spec, self.layout(), self.is_set("dry-run"));
        if let Some(done) = done {
            let is_argument = |shape| matches!(shape, ArgShape::Positional | ArgShape::Each);
            let first = self.command.params.iter().find(|param| is_argument(param.shape));
            let asked = first.and_then(|param| input.get(&param.field)).map(plain);
            return session.print_change(
                &layout,
                record,
                asked.as_deref().unwrap_or("-"),
                done,
                is_dry,
            );
        }
        if is_dry {
            output::say("dry run: nothing was changed");
        }
        let alone = spec.text_at.filter(|_| session.format() == Format::Table);
        if let Some(text) = alone.and_then(|pointer| output::text(record, pointer)) {
            return output::data(text.as_bytes());
        }
        match (session.format(), spec.rows) {
            (format @ (Format::Table | Format::Wide), Some(rows)) => {
                layout.print_list(format, &rows(record))
            }
            (Format::Table, None) if !spec.columns.is_empty() => {
                layout.print_list(Format::Table, std::slice::from_ref(record))
            }
            _ => session.print_as(&layout, record),
        }
    }
}
