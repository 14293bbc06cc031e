//! The subcommands of `palisade approval` that only call one method.

use palisade_contract::cli::{Cell, CliArg, CliColumn, CliCommand, CliGroup, from_record};

use crate::api::ApprovalResponse;

pub(crate) fn approval() -> CliGroup {
    let states =
        "Only requests in this state: held, released, rejected, expired, withdrawn or failed";
    let list = CliCommand::new("ls", "approvals.list")
        .about("List pending and recently finished approval requests")
        .alias("list")
        .args([
            CliArg::flag("tenant", "Only requests of this tenant"),
            CliArg::flag("state", states),
        ]);
    let end = |name, method, about| {
        CliCommand::new(name, method).about(about).args([
            CliArg::positional("approval", "Approval request ID"),
            CliArg::flag("reason", "Reason, shown to the requester"),
            CliArg::tenant(),
        ])
    };
    let reject =
        end("reject", "approvals.reject", "Reject someone else's request, so that it never runs");
    let withdraw = end("withdraw", "approvals.withdraw", "Withdraw your own request");
    CliGroup::new("approval")
        .built_in()
        .alias("approvals")
        .name_at("/id")
        .columns([
            CliColumn::text("ID", "/id"),
            CliColumn::text("TENANT", "/tenant"),
            CliColumn::text("STATE", "/state"),
            CliColumn::new("APPROVED", Cell::Computed(|one| from_record(one, approved))),
            CliColumn::new("WHAT", Cell::Computed(|one| from_record(one, what))),
            CliColumn::new("BY", Cell::Computed(|one| from_record(one, requester))),
            CliColumn::new("AGE", Cell::Age("/createdAt")),
            CliColumn::text("NOT AFTER", "/notAfter").wide(),
            CliColumn::text("REASON", "/reason").wide(),
        ])
        .command(list.at().server_order())
        .command(reject.done("rejected"))
        .command(withdraw.done("withdrawn"))
}

fn approved(ApprovalResponse { record, .. }: &ApprovalResponse) -> String {
    format!("{}/{}", record.approved, record.required)
}

fn what(ApprovalResponse { record, .. }: &ApprovalResponse) -> String {
    let Some(first) = record.scope.first() else { return String::new() };
    match record.size {
        0 | 1 => format!("{} {}", first.kind, first.subject),
        size => format!("{} {} and {} more", first.kind, first.subject, size - 1),
    }
}

fn requester(approval: &ApprovalResponse) -> String {
    approval.label_of(&approval.record.created_by)
}

impl ApprovalResponse {
    /// A principal for people. A token keeps its id beside its name, because it could be named after someone else.
    #[must_use]
    pub fn label_of(&self, principal: &str) -> String {
        match self.token_names.get(principal) {
            Some(name) => format!("{name} ({principal})"),
            None => principal.to_owned(),
        }
    }
}
