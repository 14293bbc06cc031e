//! Rented machines, their pools and their cost. The page exists only in a binary that has these methods.

use maud::{Markup, html};
use palisade_contract::{Code, Error, Nothing};
use palisade_vps::api::{LIST_POOLS, ProviderPoolRecord};

use super::{Page, lists};
use crate::{
    format::{self, command},
    visit::{Fetched, PAGE_SIZE, Visit},
    widgets::{card, facts, meter, notice, problem, prose, time},
};

pub(super) const LIST: &str = "machines.list";

pub(super) async fn page(visit: &Visit) -> Fetched<Page> {
    visit.api.envelope().find(LIST)?;
    if !visit.may_list(LIST) {
        return Err(Error::new(Code::AccessDenied, "you may not list machines").into());
    }
    let pools = async {
        let limit = PAGE_SIZE.to_string();
        if !visit.may_call(LIST_POOLS, &Nothing {}) {
            return None;
        }
        Some(visit.query_with(LIST_POOLS, &Nothing {}, &[("limit", &limit)]).await)
    };
    let (pools, machines, accounts) = futures::join!(
        pools,
        lists::section(visit, LIST),
        lists::section(visit, "providerAccounts.list"),
    );
    let body = html! {
        @match &pools {
            Some(Ok(pools)) if !pools.items.is_empty() => {
                div.columns #pools { @for one in &pools.items { (pool(visit, one)) } }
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

fn pool(visit: &Visit, pool: &ProviderPoolRecord) -> Markup {
    let ceiling = pool.spec.monthly_ceiling;
    let decision = html! {
        @if let Some(at) = &pool.decided_at { (prose(&pool.last_decision)) " " span.muted { (time(visit, at)) } }
    };
    let body = html! {
        @if !pool.blocked.is_empty() { (notice("warn", prose(&pool.blocked))) }
        (meter("Machines", pool.machines.into(), pool.spec.max.into(), format::decimal))
        @if let Some(ceiling) = ceiling { (meter("Monthly cost", pool.monthly_cost, ceiling, money)) }
        (facts(&[
            ("Account", html! { (pool.spec.account) }),
            ("Monthly cost", html! { @if ceiling.is_none() { (money(pool.monthly_cost)) } }),
            ("Forecast for this month", html! { (money(pool.cost_this_month)) }),
            ("Last decision", decision),
        ]))
    };
    card(&format!("Pool {}", pool.name), body)
}
