//! The image cache (`SITE-1`).

use std::{fs, sync::atomic::Ordering};

use palisade_site::{Image, PREPARE, Section, code};
use serde_json::json;

use crate::support::{World, publish, section, until};

#[tokio::test]
async fn an_image_that_is_wrong_is_not_kept() {
    let (good, downloads) = publish(b"good".to_vec()).await;
    let (other, _) = publish(b"other".to_vec()).await;
    let world = World::start(section(1, &good)).await;
    let cases = [
        (Image { signature: other.signature.clone(), ..good.clone() }, "signature does not match"),
        (Image { url: other.url.clone(), ..good.clone() }, &*other.sha256),
        (publish(b"QFI\xfb....".to_vec()).await.0, "qcow2"),
        (publish(b"\x1f\x8b cut short".to_vec()).await.0, "cannot decompress"),
        (publish(vec![]).await.0, "empty"),
    ];
    for (image, why) in cases {
        let failure = world.run(PREPARE, 0, json!({"image": image})).await.unwrap_err();
        assert!(
            failure.code == code::IMAGE_INVALID && failure.message.contains(why),
            "{failure:?}"
        );
        assert_eq!(world.images(), [""; 0]);
    }
    assert_eq!(downloads.load(Ordering::SeqCst), 0);

    let missing = Image { url: format!("{}/missing", world.url), ..good.clone() };
    let failure = world.run(PREPARE, 0, json!({"image": missing})).await.unwrap_err();
    assert!(failure.code == code::IMAGE_UNAVAILABLE && failure.message.contains("404"));
    fs::remove_file(world.dir.path().join("installer/initrd")).unwrap();
    let failure = world.run(PREPARE, 0, json!({"image": good})).await.unwrap_err();
    assert_eq!(failure.code, code::NO_INSTALLER);
}

#[tokio::test]
async fn an_image_is_downloaded_once_unless_it_is_corrupt() {
    let (image, downloads) = publish(b"image".to_vec()).await;
    let payload = json!({"image": image});
    let world = World::start(section(3, &image)).await;
    let all = (0..3).map(|n| world.run(PREPARE, n, payload.clone()));
    assert_eq!(futures::future::try_join_all(all).await.unwrap()[2], json!({"diskBytes": 5}));
    let world = world.restart(section(1, &image)).await;
    world.run(PREPARE, 0, payload.clone()).await.unwrap();
    assert_eq!(downloads.load(Ordering::SeqCst), 1);

    let path = world.dir.path().join("images").join(&image.sha256);
    fs::write(&path, "IMAGE").unwrap();
    let world = world.restart(section(1, &image)).await;
    world.run(PREPARE, 0, payload).await.unwrap();
    assert_eq!(fs::read(path).unwrap(), b"image");
}

#[tokio::test]
async fn listed_images_are_prewarmed_and_others_evicted() {
    let (first, second) = (publish(b"1".to_vec()).await.0, publish(b"2".to_vec()).await.0);
    let world =
        World::start(Section { cache_images: vec![first.clone()], ..Section::default() }).await;
    until("the first image", || world.images() == [&*first.sha256]).await;
    world.site.follow(Section { cache_images: vec![second.clone()], ..section(1, &first) });
    until("the second image", || world.images().contains(&second.sha256)).await;
    assert!(world.images().contains(&first.sha256), "a workflow uses it");
    world.site.follow(Section { cache_images: vec![second.clone()], ..Section::default() });
    until("the eviction", || world.images() == [&*second.sha256]).await;
}
