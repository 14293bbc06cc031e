//! Mounted directories within others.

use super::*;

/// What each of these mounts becomes, in a service of its own. `separate` are the volumes that exist.
fn converted(mounts: &str, separate: Option<&str>) -> String {
    let service = |(number, mount): (usize, &str)| {
        let (source, mode) = mount.split_once(':').unwrap_or((mount, "rw"));
        format!("s{number}: {{image: a, volumes: ['{source}:/m:{mode}']}}")
    };
    let services = Vec::from_iter(mounts.split(' ').enumerate().map(service)).join(", ");
    let file = format!("services: {{{services}}}");
    let host = [("compose.yaml", &*file), ("./a/b/file", ""), ("./a/conf", ""), ("../up/file", "")];

    let mut options = on_network();
    options.joins_directories_except =
        separate.map(|names| names.split(' ').map(str::to_owned).collect());
    let app = app_of(&["compose.yaml"], &host, &options).unwrap();
    let describe = |workload: &Value| {
        let mount = &workload["task"]["mounts"][0];
        let parts = ["volume", "subpath"].into_iter().filter_map(|key| mount[key].as_str());
        Some(Vec::from_iter(parts).join("/"))
            .filter(|text| !text.is_empty())
            .unwrap_or("copy".to_owned())
    };
    Vec::from_iter(app.document["workloads"].as_array().unwrap().iter().map(describe)).join(" ")
}

#[test]
fn a_directory_within_a_volume_is_a_part_of_it_unless_it_has_its_own() {
    for (mounts, separate, wanted) in [
        (". ./a ./a/b:ro ./new", Some(""), "dir dir/a dir/a/b dir/new"),
        ("./a:ro ./a/b", Some(""), "dir-a dir-a/b"),
        ("./a:ro ./a/b:ro", Some(""), "copy copy"),
        ("./a:ro ./a/conf", Some(""), "copy copy"),
        (". ../up", Some(""), "dir dir-up-up"),
        (". ./a ./a/b", Some("dir dir-a"), "dir dir-a dir-a/b"),
        ("./a:ro ./a/b", Some("dir-a-b"), "copy dir-a-b"),
        (". ./a ./a/b:ro", None, "dir dir-a copy"),
    ] {
        assert_eq!(converted(mounts, separate), wanted, "{mounts}");
    }
}
