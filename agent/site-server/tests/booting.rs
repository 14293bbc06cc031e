//! What a machine boots (`SITE-2`).

use palisade_site::{BOOTS_MAX, IDENTIFY, Image, REBOOT, Section, code};
use serde_json::json;

use crate::support::{World, section, tool};

#[tokio::test]
async fn only_a_machine_with_a_running_workflow_boots_the_installer() {
    let world = World::start(section(2, &Image::default())).await;
    assert_eq!(world.boot(2).await, None);
    let (first, second) = (world.boot(0).await.unwrap(), world.boot(1).await.unwrap());
    assert_eq!(world.get("/installer/initrd").await.text().await.unwrap(), "initrd");
    for path in ["/installer/../dnsmasq.conf", "/installer/..%2fdnsmasq.conf", "/step/1", "/"] {
        assert_eq!(world.get(path).await.status(), 404, "{path}");
    }
    assert_eq!(world.report(&first, 0, "boot b1").await, ["wait"]);
    assert_eq!(world.report(&second, 0, "boot b1").await, ["reboot"]);

    world.run(REBOOT, 0, json!({})).await.unwrap();
    world.site.follow(section(3, &Image::default()));
    assert_eq!(world.report(&first, 0, "boot b1").await, ["reboot"]);
    assert_eq!(world.boot(0).await, None);

    let waiting = world.run(IDENTIFY, 1, json!({"waitSeconds": 60}));
    let (aborted, ()) = futures::join!(waiting, async { world.site.follow(Section::default()) });
    assert_eq!(aborted.unwrap_err().code, code::NO_WORKFLOW);
    assert_eq!(world.report(&second, 1, "boot b1").await, ["reboot"]);
    assert_eq!(world.boot(1).await, None);
}

#[tokio::test]
async fn a_machine_that_never_reports_or_loops_fails_its_workflow() {
    let world = World::start(section(1, &Image::default())).await;
    let failure = async || world.run(IDENTIFY, 0, json!({"waitSeconds": 0})).await.unwrap_err();
    assert!(failure().await.message.contains("check DHCP"));
    for _ in 0..BOOTS_MAX {
        assert!(world.boot(0).await.is_some());
    }
    assert_eq!(failure().await.code, code::INSTALLER_TIMEOUT);
    assert_eq!(world.boot(0).await, None);
    assert_eq!(failure().await.code, code::BOOT_LOOP);
}

#[tokio::test]
async fn dnsmasq_accepts_the_configuration() {
    let Some(dnsmasq) = tool("dnsmasq") else { return };
    let world = World::start(Section::default()).await;
    let path = world.dir.path().join("dnsmasq.conf");
    assert!(std::fs::read_to_string(&path).unwrap().contains(&format!("{}/boot.ipxe", world.url)));
    assert_eq!(world.get("/boot.ipxe").await.status(), 200);
    let output = std::process::Command::new(dnsmasq).args(["--test", "-C"]).arg(path).output();
    assert!(output.as_ref().unwrap().status.success(), "{output:?}");
}
