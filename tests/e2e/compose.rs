//! Applying a Compose file. `discovery` runs one in real containers.

use crate::support::Dev;

#[test]
fn a_compose_file_waits_for_dependencies_and_replaces_only_its_own_workloads() {
    let dev = Dev::start();
    let services = "services: {app: {image: app, depends_on: [db]}, db: {image: postgres}}";
    dev.home.write("shop.yaml", format!("name: shop\n{services}"));
    dev.home.write("blog.yaml", format!("name: blog\n{}", services.replace("app:", "a:")));
    let run = |line: &str| dev.palisade(&line.split(' ').collect::<Vec<_>>());

    // The node has no container engine, so `db` never becomes healthy.
    let stuck = run("workload apply -f shop.yaml --timeout 1s");
    assert!(stuck.stderr.contains("applied: db; not applied: app"), "{}", stuck.stderr);
    run("workload apply -f shop.yaml --no-wait").ok();
    run("workload diff -f shop.yaml --exit-code").ok();
    dev.home.write("specs.yaml", run("convert -f shop.yaml").ok().stdout);
    run("workload diff -f specs.yaml --exit-code").ok();

    for verb in ["diff", "apply --no-wait"] {
        let other = run(&format!("workload {verb} -f blog.yaml"));
        assert_eq!(other.code, 2, "{}", other.stderr);
        assert!(other.stderr.contains("db exists, and is not part of the project blog"));
    }
    assert_eq!(run("workload ls -o name").ok().stdout, "workload/app\nworkload/db\n");
}
