//! Rented machines, their pools and their cost. The page exists only in a binary that has these methods.

use maud::{Markup, html};
use palisade_contract::{Code, Error};
use serde_json::{Value, json};

use super::{Page, lists};
use crate::{
    format::{self, Fields as _, command},
    visit::{Fetched, PAGE_SIZE, Visit},
    widgets::{card, facts, meter, notice, problem, prose, time},
};

pub(super) const LIST: &str = "machines.list";

pub(super) async fn page(visit: &Visit) -> Fetched<Page> {
    visit.api.envelope().find(LIST)?;
    if !visit.may_list(LIST) {
        return Err(Error::new(Code::AccessDenied, "you may not list machines").into());
    }
    let (pools, machines, accounts) = futures::join!(
        visit.get_if_allowed("providerPools.list", json!({ "limit": PAGE_SIZE })),
        lists::section(visit, LIST),
        lists::section(visit, "providerAccounts.list"),
    );
    let body = html! {
        @match &pools {
            Some(Ok(pools)) if !pools.items("/items").is_empty() => {
                div.columns #pools { @for one in pools.items("/items") { (pool(visit, one)) } }
            },
            Some(Err(why)) => (problem(why)),
            _ => {},
        }
        (machines) (accounts)
    };
    Ok(Page::new("Machines", command(&["machine", "ls"], &[("--tenant", &visit.tenant)]), body))
}

fn money(amount: f64) -> String {
    format!("{amount:.2}")
}

fn pool(visit: &Visit, pool: &Value) -> Markup {
    let (monthly, has_ceiling) = (pool.real("/monthlyCost"), pool.has("/spec/monthlyCeiling"));
    let decision = html! {
        @if pool.has("/decidedAt") { (prose(pool.text("/lastDecision"))) " " span.muted { (time(visit, pool.text("/decidedAt"))) } }
    };
    let body = html! {
        @if !pool.text("/blocked").is_empty() { (notice("warn", prose(pool.text("/blocked")))) }
        (meter("Machines", pool.real("/machines"), pool.real("/spec/max"), format::decimal))
        @if has_ceiling { (meter("Monthly cost", monthly, pool.real("/spec/monthlyCeiling"), money)) }
        (facts(&[
            ("Account", html! { (pool.text("/spec/account")) }),
            ("Monthly cost", html! { @if !has_ceiling { (money(monthly)) } }),
            ("Forecast for this month", html! { (money(pool.real("/costThisMonth"))) }),
            ("Last decision", decision),
        ]))
    };
    card(&format!("Pool {}", pool.text("/name")), body)
}
