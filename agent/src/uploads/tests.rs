//! Transfers, collection and unpacking, on real files.

use std::{
    collections::BTreeMap,
    fs, io,
    os::unix::fs::MetadataExt,
    path::Path,
    sync::{Arc, Mutex},
};

use palisade_node_config::uploads::{Transfer, UploadId};
use palisade_tunnel::{Control, Failure, Role, Tunnel, blobs};
use serde_json::json;
use sha2::{Digest, Sha256};
use tar::EntryType;

use super::{Listed, Uploads, lock, unpack};

type Blobs = BTreeMap<String, Vec<u8>>;

fn hash(bytes: &[u8]) -> String {
    hex::encode(Sha256::digest(bytes))
}

fn upload_of(tenant: &str, root: Vec<u8>, layers: &[&[u8]]) -> (UploadId, Blobs) {
    let id = UploadId::new(tenant, &format!("sha256:{}", hash(&root))).unwrap();
    let all = layers.iter().map(|layer| layer.to_vec()).chain([root]);
    (id, all.map(|blob| (hash(&blob), blob)).collect())
}

fn image(tenant: &str, layers: &[&[u8]]) -> (UploadId, Blobs) {
    let ids: Vec<String> = layers.iter().map(|layer| format!("sha256:{}", hash(layer))).collect();
    upload_of(tenant, json!({ "rootfs": { "diff_ids": ids } }).to_string().into_bytes(), layers)
}

async fn pair() -> (Tunnel, Tunnel) {
    let (one, other) = tokio::io::duplex(1 << 16);
    (Tunnel::new(one, Role::Client).await, Tunnel::new(other, Role::Server).await)
}

async fn serve(uploads: &Uploads, transfer: Transfer, mut tunnel: Tunnel) {
    let served = uploads.serve(transfer, &mut tunnel).await;
    tunnel.close(served.unwrap_or_else(|failure| Some(Control::Error(failure)))).await;
}

/// Sends as a client does, and breaks off at a blob that it lacks. Returns how many blobs were asked for.
async fn send(to: &Uploads, (id, blobs): (UploadId, Blobs)) -> Result<usize, Failure> {
    send_as(to, Transfer::Receive(id), blobs).await
}

async fn send_as(to: &Uploads, transfer: Transfer, blobs: Blobs) -> Result<usize, Failure> {
    let ((mut client, agent), asked) = (pair().await, Arc::new(Mutex::new(0)));
    let count = asked.clone();
    let send_all = move |wanted: &[String], sink: &blobs::Sink| {
        *lock(&count) += wanted.len();
        wanted.iter().try_for_each(|hash| {
            let sent = blobs.get(hash).and_then(|blob| sink.send(&blob[..], true).ok().map(drop));
            sent.ok_or_else(|| Failure::new("INTERNAL", "broke off"))
        })
    };
    let sending = async move { blobs::serve(&mut client, send_all).await };
    futures::join!(sending, serve(to, transfer, agent)).0?;
    Ok(*lock(&asked))
}

fn node() -> (tempfile::TempDir, Uploads) {
    let dir = tempfile::tempdir().unwrap();
    let uploads = Uploads::new(dir.path());
    (dir, uploads)
}

#[tokio::test]
async fn only_a_tenants_missing_layers_travel_and_unused_ones_are_deleted() {
    let ((_dir, uploads), base) = (node(), vec![7; 600_000]);
    assert_eq!(send(&uploads, image("a", &[&base, b"one"])).await, Ok(3));
    let second = image("a", &[&base, b"two"]);
    assert_eq!(send(&uploads, second.clone()).await, Ok(2));
    assert_eq!(send(&uploads, second.clone()).await, Ok(0));
    assert_eq!(send(&uploads, image("b", &[&base, b"two"])).await, Ok(3), "UPL-4");

    lock(&uploads.0.used).retain(|id, _| *id == second.0);
    uploads.remove_unused().unwrap();
    assert_eq!(uploads.store().all().unwrap().len(), 3);
    assert_eq!(send(&uploads, second).await, Ok(0));
}

#[tokio::test]
async fn unconfirmed_and_arriving_data_counts_against_a_tenants_limit() {
    let (_dir, uploads) = node();
    let send = async |tenant, byte| {
        let (id, blobs) = upload_of(tenant, vec![byte; 400], &[]);
        send_as(&uploads, Transfer::ReceiveWithin(id, 1000), blobs).await
    };
    send("a", 1).await.unwrap();
    let mut arriving = uploads.store().begin(&image("a", &[]).0, "x", None).unwrap();
    assert!(!arriving.exceeds_share(400).unwrap());
    arriving.write(&[0; 400]).unwrap();
    assert!(send("a", 2).await.unwrap_err().detail.ends_with("exceed its quota"));
    send("b", 2).await.unwrap();
    drop(arriving);
    send("a", 2).await.unwrap();
    send("a", 3).await.unwrap_err();
}

#[tokio::test]
async fn wrong_data_and_a_broken_transfer_leave_nothing_and_can_be_repeated() {
    let ((dir, uploads), (id, blobs)) = (node(), image("", &[b"layer"]));
    let mut wrong = blobs.clone();
    wrong.insert(hash(b"layer"), b"other".to_vec());
    let refused = send(&uploads, (id.clone(), wrong.clone())).await.unwrap_err();
    assert!(
        refused.detail.ends_with(&format!("has the digest sha256:{}", hash(b"other"))),
        "UPL-3"
    );
    wrong.remove(&hash(b"layer"));
    send(&uploads, (id.clone(), wrong)).await.unwrap_err();
    assert_eq!(fs::read_dir(dir.path().join("uploads/partial")).unwrap().count(), 0);
    assert_eq!(send(&uploads, (id, blobs)).await, Ok(1));
}

#[tokio::test]
async fn a_node_passes_on_only_intact_parts_of_the_upload_that_it_was_asked_for() {
    let ((dir, holder), (_other_dir, other)) = (node(), node());
    let (one, two) = (image("a", &[b"one"]), image("a", &[b"two"]));
    send(&holder, one.clone()).await.unwrap();
    send(&holder, two.clone()).await.unwrap();
    let copy = async |allowed: &UploadId, wanted: &UploadId| {
        let (mut near, far) = pair().await;
        let receiving = async {
            let received = other.receive(wanted, None, None, &mut near).await;
            near.close(Some(Control::Exit { code: 0 })).await;
            received
        };
        futures::join!(receiving, serve(&holder, Transfer::Send(allowed.clone()), far)).0
    };
    copy(&one.0, &one.0).await.unwrap();
    copy(&one.0, &two.0).await.unwrap_err();
    fs::write(dir.path().join("uploads/a.blobs").join(hash(b"two")), "rot").unwrap();
    assert!(copy(&two.0, &two.0).await.unwrap_err().detail.contains("corrupt"), "UPL-3");
    assert_eq!(holder.missing(&two.0).await.unwrap().0, [hash(b"two")]);
}

/// An archive of entries with their type, name and link. The library would refuse some of the names.
fn archive(entries: &[(EntryType, &str, &str)]) -> Vec<u8> {
    let mut archive = tar::Builder::new(Vec::new());
    for (kind, name, link) in entries {
        let mut header = tar::Header::new_gnu();
        header.as_old_mut().name[..name.len()].copy_from_slice(name.as_bytes());
        header.as_old_mut().linkname[..link.len()].copy_from_slice(link.as_bytes());
        header.set_entry_type(*kind);
        header.set_mode(0o6750);
        header.set_uid(999);
        header.set_gid(998);
        header.set_mtime(1_000_000);
        header.set_size(0);
        header.set_cksum();
        archive.append(&header, io::empty()).unwrap();
    }
    archive.into_inner().unwrap()
}

#[tokio::test]
async fn unpacking_keeps_attributes_and_never_leaves_its_target() {
    use EntryType::{Char, Directory, Link, Regular, Symlink};
    let (dir, uploads) = node();
    let (target, outside) = (dir.path().join("volume/data"), dir.path().join("outside"));
    fs::create_dir(&outside).unwrap();
    fs::write(outside.join("kept"), "kept").unwrap();
    let attempt = async |entries: &[(EntryType, &str, &str)]| {
        let upload = upload_of("", archive(entries), &[]);
        send(&uploads, upload.clone()).await.unwrap();
        unpack(uploads.store(), &upload.0, &target, |_| Ok(()))
    };
    let (root, out) = ((Directory, "data", ""), (Symlink, "data/out", "../../../outside"));
    let bad: [&[_]; 9] = [
        &[],
        &[(Symlink, "data", "../outside")],
        &[root, (Regular, "data/../../../outside/new", "")],
        &[root, (Regular, "other", "")],
        &[root, out, (Regular, "data/out/new", "")],
        &[root, out, (Directory, "data/out", "")],
        &[root, (Symlink, "data/file", "../../../outside/kept"), (Regular, "data/file", "")],
        &[root, out, (Link, "data/stolen", "data/out/kept")],
        &[root, (Char, "data/device", "")],
    ];
    for entries in bad {
        attempt(entries).await.unwrap_err();
        assert_eq!(
            fs::read_dir(dir.path().join("volume")).unwrap().count(),
            0,
            "UPL-5: {entries:?}"
        );
        assert_eq!(fs::read_dir(&outside).unwrap().count(), 1, "UPL-5: {entries:?}");
    }
    assert_eq!(fs::read_to_string(outside.join("kept")).unwrap(), "kept");

    let sub = [(Directory, "data/sub", ""), (Regular, "data/sub/file", "")];
    attempt(&[root, sub[0], sub[1], out, (Link, "data/same", "data/sub/file")]).await.unwrap();
    let (file, sub) =
        (fs::metadata(target.join("same")).unwrap(), fs::metadata(target.join("sub")).unwrap());
    assert_eq!((file.nlink(), file.mode() & 0o7777, sub.mode() & 0o777), (2, 0o750, 0o750));
    assert_eq!((file.mtime(), sub.mtime()), (1_000_000, 1_000_000));
    assert_eq!(fs::read_link(target.join("out")).unwrap().to_str(), Some("../../../outside"));
    if rustix::process::geteuid().is_root() {
        assert_eq!((file.uid(), file.gid(), fs::metadata(&target).unwrap().uid()), (999, 998, 999));
    }
}

/// Writes files that are given as `path=text`, with spaces between them.
pub(crate) fn write_files(root: &Path, files: &str) {
    for (path, text) in files.split_whitespace().map(|one| one.split_once('=').unwrap()) {
        fs::create_dir_all(root.join(path).parent().unwrap()).unwrap();
        fs::write(root.join(path), text).unwrap();
    }
}

fn files_of(tenant: &str, files: &str) -> (UploadId, Blobs) {
    let dir = tempfile::tempdir().unwrap();
    write_files(dir.path(), files);
    let mut archive = tar::Builder::new(Vec::new());
    archive.append_dir_all("data", dir.path()).unwrap();
    upload_of(tenant, archive.into_inner().unwrap(), &[])
}

/// Gives a node an upload of such files.
pub(crate) async fn stored_files(uploads: &Uploads, files: &str) -> UploadId {
    let upload = files_of("", files);
    send(uploads, upload.clone()).await.unwrap();
    upload.0
}

#[tokio::test]
async fn an_archive_is_put_together_from_an_intact_base_of_its_tenant_and_otherwise_sent_whole() {
    let (dir, uploads) = node();
    let large = format!("large={}", "0123456789".repeat(60_000));
    let base = files_of("a", &format!("{large} page=0"));
    send(&uploads, base.clone()).await.unwrap();

    // Returns whether the large file stayed at home.
    let reuses = async |tenant: &str, page: u8, base: &UploadId| {
        let (upload, all) = files_of(tenant, &format!("{large} page={page}"));
        let (mut client, agent) = pair().await;
        let reused = Arc::new(Mutex::new(0));
        let count = reused.clone();
        let send_all = move |wanted: &[String], sink: &blobs::Sink| {
            // The transfer can end before this thread does.
            let mut count = lock(&count);
            *count = sink.send(&all[&wanted[0]][..], true).unwrap();
            Ok(())
        };
        let transfer = Transfer::ReceiveChanges {
            upload: upload.clone(),
            base: base.clone(),
            bytes_max: u64::MAX,
        };
        let sending = async move { blobs::serve(&mut client, send_all).await };
        futures::join!(sending, serve(&uploads, transfer, agent)).0.unwrap();
        assert!(uploads.verified_files(&upload).await.unwrap().is_some());
        *lock(&reused) >= 600_000
    };
    assert!(reuses("a", 1, &base.0).await);
    assert!(!reuses("b", 2, &base.0).await, "UPL-4");
    assert!(!reuses("a", 3, &files_of("a", "never=sent").0).await);
    let mut corrupt = base.1[base.0.hex()].clone();
    corrupt[0] ^= 1;
    fs::write(dir.path().join("uploads/a.blobs").join(base.0.hex()), corrupt).unwrap();
    assert!(!reuses("a", 4, &base.0).await, "UPL-3");
}

#[tokio::test]
async fn an_archive_is_listed_as_its_files_are_and_can_be_unpacked_in_part() {
    use EntryType::{Directory, Link, Regular, Symlink};
    let (dir, uploads) = node();
    let entries = [
        (Directory, "data", ""),
        (Directory, "data/.git", ""),
        (Regular, "data/.git/object", ""),
        (Directory, "data/sub", ""),
        (Regular, "data/sub/file", ""),
        (Link, "data/sub/object", "data/.git/object"),
        (Symlink, "data/to", "sub"),
        (Link, "data/twin", "data/sub/file"),
    ];
    let (upload, blobs) = upload_of("", archive(&entries), &[]);
    send(&uploads, (upload.clone(), blobs)).await.unwrap();
    let list = |name: &str| palisade_mirror::listing::list(&dir.path().join(name)).unwrap();

    let listed = Listed::read(uploads.store(), &upload).unwrap();
    unpack(uploads.store(), &upload, &dir.path().join("whole"), |_| Ok(())).unwrap();
    assert_eq!(listed.files, list("whole"));

    let paths = ["sub/object".to_owned()];
    listed.unpack(uploads.store(), &upload, paths.iter(), &dir.path().join("part")).unwrap();
    assert_eq!(Vec::from_iter(list("part").into_keys()), ["sub", "sub/object"]);
}
