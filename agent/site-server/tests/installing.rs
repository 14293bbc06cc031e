//! Writing a disk (`SITE-3`), and delivering the join token.

use std::{
    fs,
    io::Write as _,
    os::unix::fs::{FileExt, PermissionsExt},
    process::Command,
};

use base64::{Engine, engine::general_purpose::URL_SAFE_NO_PAD};
use flate2::{Compression, write::GzEncoder};
use palisade_site::{DELIVER, ERASE, IDENTIFY, Image, PREPARE, REBOOT, WRITE, code};
use ring::digest::{SHA256, digest};
use serde_json::{Value, json};

use crate::support::{DISK_BYTES, Installer, World, publish, section, tool};

fn write(image: &Image, boot_id: &str, disk: &str) -> Value {
    json!({"image": image, "bootId": boot_id, "disk": disk})
}

#[tokio::test]
async fn the_installer_writes_only_what_is_verified_and_fits() {
    let Some(busybox) = tool("busybox") else { return };
    let content: Vec<u8> = (0..300_001_u32).map(|n| n.to_le_bytes()[1]).collect();
    let mut gzip = GzEncoder::new(Vec::new(), Compression::fast());
    gzip.write_all(&content).unwrap();
    let (image, _) = publish(gzip.finish().unwrap()).await;
    let (large, _) = publish(vec![1; DISK_BYTES + 1]).await;
    let world = World::start(section(1, &image)).await;
    let mut machine = Installer::boot(&world, &busybox).await;
    let found = world.run(IDENTIFY, 0, json!({"waitSeconds": 60})).await.unwrap();
    assert_eq!(found["disks"], json!([{"name": "sda", "bytes": DISK_BYTES, "serial": "S 1"}]));
    assert_eq!((&found["bootId"], &found["macs"]), (&json!("b1"), &json!(["52:54:00:00:00:01"])));

    let forged = Image { signature: large.signature.clone(), ..image.clone() };
    for (payload, code) in [
        (write(&forged, "b1", ""), code::IMAGE_INVALID),
        (write(&image, "b0", ""), code::MACHINE_RESTARTED),
        (write(&image, "b1", "sdb"), code::NO_DISK),
        (write(&large, "b1", ""), code::NO_DISK),
    ] {
        assert_eq!(world.run(WRITE, 0, payload).await.unwrap_err().code, code);
        assert!(machine.disk() == vec![0xee; DISK_BYTES]);
    }

    let written = world.run(WRITE, 0, write(&image, "b1", "")).await.unwrap();
    assert_eq!(written, json!({"disk": "sda", "bytes": content.len()}));
    assert!(machine.disk().starts_with(&content) && machine.disk().ends_with(&[0; 512]));
    world.run(REBOOT, 0, json!({})).await.unwrap();
    assert!(machine.process.wait().await.unwrap().success());
}

#[tokio::test]
async fn the_installer_erases_the_whole_disk_of_the_machine_that_was_identified() {
    let Some(busybox) = tool("busybox") else { return };
    let (image, _) = publish(vec![1; 4096]).await;
    let world = World::start(section(1, &image)).await;
    let machine = Installer::boot(&world, &busybox).await;

    let failure = world.run(ERASE, 0, json!({"bootId": "b0"})).await.unwrap_err();
    assert_eq!(failure.code, code::MACHINE_RESTARTED);
    assert!(machine.disk() == vec![0xee; DISK_BYTES]);

    assert_eq!(world.run(ERASE, 0, json!({"bootId": "b1"})).await.unwrap(), json!(["sda"]));
    assert!(machine.disk() == vec![0; DISK_BYTES]);
}

#[tokio::test]
async fn a_disk_that_reads_back_differently_fails_the_write() {
    let Some(busybox) = tool("busybox") else { return };
    let (image, _) = publish(vec![1; 4096]).await;
    let world = World::start(section(1, &image)).await;
    let machine = Installer::boot(&world, &busybox).await;
    world.run(PREPARE, 0, json!({"image": image})).await.unwrap();
    // The cached file changes without a trace, as on a faulty disk.
    let path = world.dir.path().join("images").join(&image.sha256);
    let file = fs::File::options().write(true).open(path).unwrap();
    let modified = file.metadata().unwrap().modified().unwrap();
    file.write_all_at(&[2], 9).unwrap();
    file.set_modified(modified).unwrap();

    let failure = world.run(WRITE, 0, write(&image, "b1", "")).await.unwrap_err();
    assert!(
        failure.code == code::WRITE_FAILED && failure.message.contains("reads back"),
        "{failure:?}"
    );
    world.run(WRITE, 0, write(&image, "b1", "")).await.unwrap();
    assert!(machine.disk().starts_with(&[1; 4096]));
}

#[tokio::test]
async fn another_run_of_the_installer_gets_no_step() {
    let (image, _) = publish(vec![1]).await;
    let world = World::start(section(1, &image)).await;
    let key = world.boot(0).await.unwrap();
    let (result, step) = futures::join!(world.run(WRITE, 0, write(&image, "b1", "")), async {
        let step = world.step(&key, 0).await;
        assert_eq!(world.report(&key, 0, "boot b2").await, ["wait"]);
        step
    });
    assert_eq!(result.unwrap_err().code, code::MACHINE_RESTARTED);
    assert_eq!(world.get(&format!("/step/{step}")).await.status(), 404);
}

#[tokio::test]
async fn the_token_matches_the_reported_hash_after_a_restart_of_the_site() {
    let world = World::start(section(1, &Image::default())).await;
    let key = world.boot(0).await.unwrap();
    let identify = world.run(IDENTIFY, 0, json!({"waitSeconds": 60}));
    let (found, _) = futures::join!(identify, world.report(&key, 0, "boot b1"));
    let world = world.restart(section(1, &Image::default())).await;
    let payload = json!({
        "bootId": "b1", "disk": "sda", "tokenId": "abc", "servers": ["a:1"], "pins": ["sha256/p"],
        "nodeName": "n1", "labels": {"k": "it's $(id)"}, "userData": "\u{feff}#cloud-config\r\na: 1\r\n",
    });
    let (result, archive) = futures::join!(world.run(DELIVER, 0, payload), async {
        let step = world.step(&key, 0).await;
        let archive = world.get(&format!("/step/{step}")).await.bytes().await.unwrap();
        world.report(&key, 0, &format!("boot b1\ndone {step} 0 ")).await;
        archive
    });
    result.unwrap();

    let root = world.dir.path().join("root");
    tar::Archive::new(&*archive).unpack(&root).unwrap();
    let read = |path| fs::read_to_string(root.join(path)).unwrap();
    let token = read("etc/palisade/join-token");
    let secret = URL_SAFE_NO_PAD.decode(token.trim().strip_prefix("palj1.abc.").unwrap()).unwrap();
    assert_eq!(found.unwrap()["secretSha256"], hex::encode(digest(&SHA256, &secret)));
    let mode = fs::metadata(root.join("etc/palisade/join-token")).unwrap().permissions().mode();
    assert_eq!((secret.len(), mode & 0o777), (32, 0o600));
    assert_eq!(read("var/lib/cloud/seed/nocloud/user-data"), "#cloud-config\na: 1\n");
    let script =
        format!("palisade() {{ printf '%s|' \"$@\"; exit; }}\n{}", read("etc/palisade/join"));
    let output = Command::new("sh").args(["-c", &script]).output().unwrap().stdout;
    let flags = "--name=n1|--server=a:1|--pin=sha256/p|--label=k=it's $(id)|";
    assert!(output.ends_with(flags.as_bytes()), "{}", String::from_utf8_lossy(&output));
}
