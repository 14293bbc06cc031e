//! Small projects that would convert to gigabytes.

use super::*;

/// Repeats a text so many times, with each number in place of `#`.
fn each(count: usize, text: &str) -> String {
    Vec::from_iter((0..count).map(|number| text.replace('#', &number.to_string()))).join(", ")
}

#[test]
fn whatever_copies_a_part_of_the_project_is_limited() {
    let mounts = each(32, "'v:/m#'");
    let hosts = each(20, "Host(`h#.test`)").replace(',', " ||");
    let routers = each(
        20,
        &format!("traefik.http.routers.r#.rule: '{hosts}', traefik.http.routers.r#.middlewares: m"),
    );
    let header = "traefik.http.middlewares.m.headers.customresponseheaders.a: $LONG";
    let (networks, links) = (each(400, "n#"), each(400, &format!("'a:l#{}'", ".label".repeat(40))));

    // The top level, the service `a`, and each of 99 others.
    for [top, first, others] in [
        [
            "volumes: {v: {driver: plugin, driver_opts: {a: $LONG}}}",
            "",
            &format!("volumes: [{mounts}]"),
        ],
        ["volumes: {v: {driver: plugin, driver_opts: {password: $LONG}}}", "", "volumes: ['v:/m']"],
        ["", "volumes: ['./$LONG:/m']", "volumes_from: [a]"],
        ["x-palisade: {backup: {store: $LONG}}", "", "volumes: [/m]"],
        [
            "secrets: {s: {environment: SHORT}}",
            "",
            &format!("secrets: [{}]", each(9, "{source: s, target: t#}")),
        ],
        [
            "",
            &format!("environment: [A=$LONG$LONG$LONG$LONG$LONG], pre_start: [{}]", each(8, "{}")),
            "",
        ],
        ["", "build: {context: app, args: {A: $LONG}}", ""],
        [
            "",
            "build: {context: app, target: $LONG}",
            "build: {context: app, additional_contexts: {b: 'service:a'}}",
        ],
        ["", &format!("labels: {{{header}, {routers}}}"), ""],
        [
            &format!("networks: {{{networks}}}"),
            &format!("networks: [{networks}], links: [{links}]"),
            "",
        ],
    ] {
        let others = each(99, &format!("s#: {{image: box, {others}}}"));
        let file = format!("{top}\nservices: {{a: {{image: box, {first}}}, {others}}}");
        let (long, short) = ("x".repeat(1 << 20), "x".repeat(60_000));
        let host = [
            ("compose.yaml", &*file),
            ("$LONG", &long),
            ("$SHORT", &short),
            ("./app/Dockerfile", ""),
        ];

        let refusals = app_of(&["compose.yaml"], &host, &on_network()).map(drop).unwrap_err();
        assert!(
            refusals.starts_with("services: convert to more than 32 MiB"),
            "{top:.50} {first:.50}: {refusals:.200}"
        );
    }
}
