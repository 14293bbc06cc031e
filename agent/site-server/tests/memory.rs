//! A benchmark: the site's memory while 20 machines download an image at once.
//!
//! ```sh
//! cargo test --release -p palisade-site-server --test main -- --ignored --nocapture
//! ```

use std::{fs, time::Instant};

use futures::future::join_all;
use palisade_site::{PREPARE, WRITE};
use serde_json::json;
use tokio::{process::Command, sync::Barrier};

use crate::support::{World, publish, section, tool};

const MACHINES: usize = 20;

fn kib(field: &str) -> u64 {
    let status = fs::read_to_string("/proc/self/status").unwrap();
    let line = status.lines().find_map(|line| line.strip_prefix(field)).unwrap();
    line.trim().trim_end_matches(" kB").parse().unwrap()
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "a benchmark"]
async fn twenty_machines_download_an_image_in_constant_memory() {
    let Some(curl) = tool("curl") else { return };
    for mib in [32, 512] {
        let (image, _) = publish(vec![1; mib << 20]).await;
        let world = World::start(section(MACHINES, &image)).await;
        world.run(PREPARE, 0, json!({"image": image})).await.unwrap();
        // Resets the peak.
        fs::write("/proc/self/clear_refs", "5").unwrap();
        let (before, start, together) = (kib("VmRSS:"), Instant::now(), Barrier::new(MACHINES));
        let machine = async |n| {
            let key = world.boot(n).await.unwrap();
            let step = world.step(&key, n).await;
            together.wait().await;
            let output = Command::new(&curl)
                .args(["-fsS", "--noproxy", "*", "-o", "/dev/null", "-w", "%{size_download}"])
                .arg(format!("{}/step/{step}", world.url))
                .output();
            assert_eq!(output.await.unwrap().stdout, (mib << 20).to_string().into_bytes());
            world.report(&key, n, &format!("boot b1\ndone {step} 0")).await;
        };
        let payload = json!({"image": image, "bootId": "b1", "disk": ""});
        let writes = join_all((0..MACHINES).map(|n| world.run(WRITE, n, payload.clone())));
        let (results, _) = futures::join!(writes, join_all((0..MACHINES).map(&machine)));
        assert!(results.iter().all(Result::is_ok), "{results:?}");
        let (growth, time) = (kib("VmHWM:").saturating_sub(before), start.elapsed());
        println!(
            "{MACHINES} machines, {mib} MiB each: {time:.1?}, peak memory grew by {growth} KiB"
        );
        assert!(growth < 32 * 1024);
    }
}
