//! Directed graphs, drawn from left to right as SVG.

use maud::{Markup, html};

use crate::format::abridged;

/// More boxes than this say less than the table beside them.
const NODES_MAX: usize = 120;
const WIDTH: usize = 176;
const HEIGHT: usize = 48;
const GAP: usize = 56;
const COLUMN: usize = WIDTH + GAP;
const ROW: usize = HEIGHT + 16;

pub(crate) struct Node {
    pub(crate) label: String,
    pub(crate) detail: String,
    pub(crate) tone: &'static str,
    pub(crate) href: Option<String>,
}

/// An arrow between two nodes, by index.
pub(crate) struct Edge {
    pub(crate) from: usize,
    pub(crate) to: usize,
}

/// The column of each node: after all that point to it. A cycle is broken at its first node.
pub(crate) fn columns(count: usize, edges: &[&Edge]) -> Vec<usize> {
    let mut columns: Vec<Option<usize>> = vec![None; count];
    let mut sources = vec![vec![]; count];
    edges.iter().for_each(|edge| sources[edge.to].push(edge.from));
    for _ in 0..count {
        let mut open = (0..count).filter(|node| columns[*node].is_none());
        let ready =
            open.clone().find(|node| sources[*node].iter().all(|from| columns[*from].is_some()));
        let Some(node) = ready.or_else(|| open.next()) else { break };
        let after = sources[node].iter().filter_map(|from| columns[*from]).max();
        columns[node] = Some(after.map_or(0, |column| column + 1));
    }
    columns.into_iter().flatten().collect()
}

pub(crate) fn draw(name: &str, all: &[Node], edges: &[Edge]) -> Markup {
    let nodes = &all[..all.len().min(NODES_MAX)];
    let edges: Vec<_> = edges.iter().filter(|edge| edge.from.max(edge.to) < nodes.len()).collect();
    let columns = columns(nodes.len(), &edges);
    let mut heights = vec![0; columns.iter().max().map_or(0, |last| last + 1)];
    let mut places = vec![];
    for column in columns {
        places.push((column * COLUMN + 2, heights[column] * ROW + 2));
        heights[column] += 1;
    }
    let width = (heights.len() * COLUMN + WIDTH + 4).saturating_sub(COLUMN);
    let height = heights.iter().max().unwrap_or(&0) * ROW;
    html! {
        div.scroll.graph tabindex="0" {
            svg width=(width) height=(height) role="group" aria-label=(name) {
                @for edge in edges { (arrow(places[edge.from], places[edge.to])) }
                @for (node, (x, y)) in nodes.iter().zip(places) {
                    g.(node.tone) transform=(format!("translate({x} {y})")) {
                        @match &node.href {
                            Some(href) => a href=(href) { (shape(node)) },
                            None => (shape(node)),
                        }
                    }
                }
            }
        }
        @if all.len() > nodes.len() { p.footnote { "The graph shows " (nodes.len()) " of " (all.len()) "." } }
    }
}

/// An arrow that does not end in the next column runs in the gap below its row, not behind other boxes.
fn arrow(from: (usize, usize), to: (usize, usize)) -> Markup {
    let (x1, y1, x2, y2) = (from.0 + WIDTH, from.1 + HEIGHT / 2, to.0, to.1 + HEIGHT / 2);
    let (half, quarter, below) = (GAP / 2, GAP / 4, y1 + ROW / 2);
    let curve = if x2 == x1 + GAP {
        format!("M{x1} {y1}C{middle} {y1} {middle} {y2} {x2} {y2}", middle = x1 + half)
    } else {
        let (turn, bend) = (x2.saturating_sub(half), x2.saturating_sub(half - quarter / 2));
        let leave =
            format!("M{x1} {y1}c{quarter} 0 {quarter} {down} {half} {down}", down = ROW / 2);
        format!("{leave}H{turn}C{bend} {below} {bend} {y2} {x2} {y2}")
    };
    html! {
        path.edge d=(curve) {}
        path.head d=(format!("M{x2} {y2}l-7 -4v8z")) {}
    }
}

fn shape(node: &Node) -> Markup {
    let symbol = match node.tone {
        "ok" => "✓",
        "busy" => "◐",
        "warn" => "▲",
        "bad" => "✕",
        _ => "○",
    };
    html! {
        title { (node.label) ": " (node.detail) }
        rect width=(WIDTH) height=(HEIGHT) rx="8" {}
        text.symbol x="12" y="29" aria-hidden="true" { (symbol) }
        text.label x="32" y="20" { (abridged(&node.label, 17)) }
        text.detail x="32" y="37" { (abridged(&node.detail, 21)) }
    }
}
