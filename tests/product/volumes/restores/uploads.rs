//! The backup setting saves the uploads that specs name.

use std::time::Duration;

use super::*;

fn digest(digit: &str) -> String {
    format!("sha256:{}", digit.repeat(64))
}

/// A site with a backup each minute. Its node has the uploads `a` and `b`, and a spec names the first.
fn site_with_uploads() -> Site {
    let site = Site::new();
    let world = &site.team.lab.0;

    let table = Table::<String, Value>::new("uploads", &[]);
    for digit in ["a", "b"] {
        let row = json!({
            "tenant": "lab", "digest": digest(digit), "name": digit, "bytes": 1, "stored": [site.node],
            "createdAtMs": world.view().clock().wall_ms,
        });
        let key = format!("{}.lab", digit.repeat(64));
        block_on(world.cx.commit(|tx| Ok(tx.put(&table, &key, &row)?))).unwrap();
    }
    let spec = json!({"name": "web", "count": 0, "task": {"command": ["web", digest("a")]}});
    site.team.lab.call("workloads.apply", spec);

    let setting = json!({"url": "/nowhere", "stateKey": "a".repeat(64), "schedule": "* * * * *"});
    world.done(&admin(), "backupSetting.set", &setting);
    world.settle();
    site
}

fn next_backup(site: &mut Site) {
    site.team.lab.0.pass(Duration::from_secs(61));
    site.team.lab.0.settle();
    site.finish();
}

#[test]
fn a_failed_backup_of_uploads_is_reported_until_one_succeeds() {
    let mut site = site_with_uploads();
    site.fails = |work| matches!(work, Work::SaveUploads { .. });
    next_backup(&mut site);
    assert!(site.finds("sent files of tenant lab failed"));

    site.fails = |work| match work {
        Work::SaveUploads { digests, .. } => *digests != [digest("a")],
        Work::PruneUploads { needed, before_ms, .. } => *needed != ["aaaaaaaa"] || *before_ms > 0,
        _ => false,
    };
    next_backup(&mut site);
    assert!(!site.finds("backup.uploads"));
}

#[test]
fn an_upload_that_is_nowhere_fails_its_restore() {
    let mut site = site_with_uploads();
    site.fails = |work| matches!(work, Work::RestoreUploads { .. });
    let input = json!({"uploads": [{"digest": digest("c"), "name": "lost"}]});
    let job = site.team.lab.call("uploads.restore", input);
    site.finish();
    let job = site.team.lab.call("jobs.get", json!({"job": job["id"]}));
    assert!(job["error"].as_str().unwrap().contains("lost: "), "{job}");
}
