//! What surrounds every page.

use maud::{DOCTYPE, Markup, html};

use crate::{
    assets,
    pages::{Page, menu::Section},
    people,
    visit::{Location, Problem, Visit, url},
    widgets::notice,
};

fn head(at: &Location, title: &str, csrf: &str) -> Markup {
    html! {
        meta charset="utf-8";
        meta name="viewport" content="width=device-width, initial-scale=1";
        meta name="csrf" content=(csrf);
        base href=(at.root());
        title { (title) " · Palisade" }
        link rel="icon" href=(assets::url("icon.svg"));
        link rel="stylesheet" href=(assets::url("console.css"));
        link rel="stylesheet" href=(assets::url("parts.css"));
        link rel="stylesheet" href=(assets::url("history.css"));
        link rel="stylesheet" href=(assets::url("app.css"));
        script type="module" src=(assets::url("main.js")) {}
    }
}

fn logo() -> Markup {
    html! { img src=(assets::url("icon.svg")) alt="" width="24" height="24"; "Palisade" }
}

pub(crate) fn document(visit: &Visit, page: &Page, sections: &[&Section]) -> Markup {
    html! {
        (DOCTYPE)
        html lang="en" {
            head {
                (head(&visit.at, &page.title, &visit.session.csrf))
                @if page.has_terminal { link rel="stylesheet" href=(assets::url("vendor/xterm.css")); }
            }
            body.console {
                (sidebar(visit, page, sections))
                div.content {
                    div #offline role="status" {}
                    main #main tabindex="-1" { (main(visit, page)) }
                }
                div #toasts role="status" {}
                dialog #confirm aria-labelledby="question" {
                    form method="dialog" {
                        p #question {}
                        div.actions { button value="" { "Back" } button.primary value="yes" { "Confirm" } }
                    }
                }
            }
        }
    }
}

fn sidebar(visit: &Visit, page: &Page, sections: &[&Section]) -> Markup {
    html! {
        header.sidebar {
            a.skip href={ (visit.at.with(&[])) "#main" } { "Skip to content" }
            a.logo href=(visit.link(&[], &[])) { (logo()) }
            nav aria-label="Sections" {
                @for section in sections {
                    @if let Some(link) = section.link(visit) {
                        a href=(link) aria-current=[(section.title == page.section).then_some("page")] { (section.title) }
                    }
                }
            }
            @if visit.tenants.len() > 1 {
                nav aria-label="Tenants" {
                    @for tenant in &visit.tenants {
                        a href=(url(&[], &[("tenant", tenant)]))
                            aria-current=[(*tenant == visit.tenant).then_some("true")] { "Tenant " (tenant) }
                    }
                }
            }
            div.user {
                div title=(visit.principal.name) {
                    strong { (visit.roles.join(", ")) @if let [tenant] = &visit.tenants[..] { " of " (tenant) } }
                    span.muted { (people::name(visit, &visit.principal.name, &visit.principal.tenant)) }
                }
                form data-post="sign-out" data-then="sign-in" { button { "Sign out" } }
            }
        }
    }
}

/// The part of a page that live updates replace.
pub(crate) fn main(visit: &Visit, page: &Page) -> Markup {
    html! {
        @if !visit.has_quorum {
            div #no-quorum {
                (notice("warn", html! {
                    strong { "No quorum." }
                    " This page shows this replica's local data, which may be out of date. Changes fail until a leader is elected."
                }))
            }
        }
        div.heading #heading {
            div {
                @if !page.parents.is_empty() {
                    nav.crumbs aria-label="Breadcrumb" { @for (label, href) in &page.parents { a href=(href) { (label) } } }
                }
                div.title { h1 { (page.title) } (page.badges) }
            }
            div.actions { (page.actions) }
        }
        div.stack #body { (page.body) }
        @if !page.command.is_empty() {
            p.cli #cli { span.muted { "In the CLI" } code { (page.command) } button type="button" data-copy { "Copy" } }
        }
    }
}

pub(crate) fn sign_in(
    at: &Location,
    providers: &[(String, String)],
    problem: Option<&Problem>,
) -> Markup {
    html! {
        (DOCTYPE)
        html lang="en" {
            head { (head(at, "Sign in", "none")) }
            body.sign-in {
                main.card {
                    div.logo { (logo()) }
                    h1 { "Sign in" }
                    @if let Some(problem) = problem { (crate::widgets::problem(problem)) }
                    @for (name, link) in providers {
                        a.button.primary href=(link) { "Sign in with " (name) }
                    }
                    form method="post" data-post="sign-in" data-then=(at.next()) {
                        label for="token" { "API token" }
                        input #token type="password" name="token" placeholder="pal_…" autocomplete="off" required autofocus;
                        button.primary[providers.is_empty()] { "Sign in" }
                    }
                    div #toasts role="status" {}
                    noscript { p { "The console needs JavaScript." } }
                    p.muted {
                        "Create a token with " code { "palisade api-token create" } ", or run "
                        code { "palisade ui" } " to sign in with the CLI's credentials."
                    }
                }
            }
        }
    }
}
