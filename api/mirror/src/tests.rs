//! Passes between two directories, over a pair of sockets.

use std::{
    collections::BTreeMap,
    fs::{self, File},
    io::{self, Write},
    os::unix::{
        fs::{FileExt, MetadataExt, PermissionsExt, lchown, symlink},
        net::UnixStream,
    },
    path::{Path, PathBuf},
};

use rustix::fs::{CWD, FileType, Mode, XattrFlags, mknodat, setxattr};
use tempfile::TempDir;

use crate::{
    Link, Meter, Source, Summary, Target, attributes, disk_usage, receive, send,
    walk::walk,
    wire::{BLOCK, Block, Entry, Kind, Put, VERSION, hash},
};

/// Shuts the socket down when its reader goes, as the end of a tunnel would.
struct Reader(UnixStream);

impl io::Read for Reader {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        self.0.read(buffer)
    }
}

impl Drop for Reader {
    fn drop(&mut self) {
        let _ = self.0.shutdown(std::net::Shutdown::Both);
    }
}

fn link(socket: UnixStream) -> Link {
    Link { input: Box::new(Reader(socket.try_clone().unwrap())), output: Box::new(socket) }
}

struct Pair {
    dir: TempDir,
    source: Source,
    target: Target,
}

impl Pair {
    fn new() -> Self {
        let dir = tempfile::tempdir().unwrap();
        let source =
            Source { base: dir.path().join("from"), is_repeated: true, ..Source::default() };
        let inventory = Some(dir.path().join("to/inventory"));
        let target = Target { path: dir.path().join("to/data"), inventory, keeps_privileges: true };
        fs::create_dir(&source.base).unwrap();
        Self { dir, source, target }
    }

    fn path(&self, name: &str) -> PathBuf {
        self.source.base.join(name)
    }

    fn write(&self, name: &str, bytes: impl AsRef<[u8]>) {
        fs::create_dir_all(self.path(name).parent().unwrap()).unwrap();
        fs::write(self.path(name), bytes).unwrap();
    }

    fn pass_if(&self, confirm: fn() -> io::Result<()>) -> io::Result<Summary> {
        let (ours, theirs) = UnixStream::pair().unwrap();
        std::thread::scope(|scope| {
            let receiver = scope.spawn(|| receive(link(theirs), &self.target, &Meter::default()));
            let sent = send(link(ours), &self.source, &Meter::default(), confirm);
            sent.and(receiver.join().unwrap())
        })
    }

    /// Returns how many bytes were sent.
    #[track_caller]
    fn pass(&self) -> u64 {
        let summary = self.pass_if(|| Ok(())).unwrap();
        assert_eq!(described(&self.target.path), described(&self.source.base));
        summary.sent
    }

    /// Receives these entries. A file has the content `x`.
    fn offer(&self, entries: &[(Kind, &str, &Path)]) -> io::Result<Summary> {
        let (mut ours, theirs) = UnixStream::pair().unwrap();
        ours.write_all(&[VERSION]).and_then(|()| ours.put_blob(&[])).unwrap();
        for (kind, path, link) in entries {
            let (path, link) = (path.into(), link.into());
            let entry = Entry { kind: *kind, path, link, mode: 0o700, size: 1, ..Entry::default() };
            entry.write(&mut ours).unwrap();
            if [Kind::NewFile, Kind::ChangedFile].contains(kind) {
                Block::Data(hash(b"x")).write(&mut ours).unwrap();
                ours.write_all(b"x\0").unwrap();
            }
        }
        ours.write_all(&[0; 9]).unwrap();
        receive(link(theirs), &self.target, &Meter::default())
    }
}

fn described(root: &Path) -> BTreeMap<PathBuf, String> {
    let (mut all, mut first_names) = (BTreeMap::new(), BTreeMap::new());
    walk(root, Path::new(""), &mut |found| {
        let path = root.join(found.path);
        let status = fs::symlink_metadata(&path)?;
        let first = first_names.entry(status.ino()).or_insert(found.path.to_owned());
        let content = status.is_file().then(|| hash(&fs::read(&path).unwrap()));
        let is_plain = status.is_file() || status.is_dir();
        let attributes = is_plain.then(|| attributes::read(File::open(&path).unwrap()).unwrap());
        let facts = (status.mode(), status.uid(), status.gid(), status.modified()?);
        let link = fs::read_link(&path).ok();
        all.insert(
            found.path.to_owned(),
            format!("{facts:?} {first:?} {content:?} {attributes:?} {link:?}"),
        );
        Ok(())
    })
    .unwrap();
    all
}

fn noise(blocks: u64) -> Vec<u8> {
    (0..blocks * BLOCK / 8)
        .flat_map(|n| n.wrapping_mul(0x9e37_79b9_7f4a_7c15).to_le_bytes())
        .collect()
}

#[test]
fn a_copy_has_owners_modes_links_holes_and_attributes() {
    let pair = Pair::new();
    pair.write("a/file", "text");
    pair.write("a.b/empty", "");
    fs::hard_link(pair.path("a/file"), pair.path("twin")).unwrap();
    symlink("/etc/passwd", pair.path("outside")).unwrap();
    mknodat(CWD, pair.path("pipe"), FileType::Fifo, Mode::RUSR, 0).unwrap();
    if rustix::process::geteuid().is_root() {
        lchown(pair.path("a/file"), Some(999), Some(998)).unwrap();
        lchown(pair.path("outside"), Some(997), None).unwrap();
    }
    for name in ["a", "a/file"] {
        setxattr(pair.path(name), "user.colour", b"red", XattrFlags::empty()).unwrap();
    }
    fs::set_permissions(pair.path("a/file"), fs::Permissions::from_mode(0o4550)).unwrap();
    let sparse = File::create(pair.path("sparse")).unwrap();
    sparse.write_all_at(b"middle", 4 << 20).and_then(|()| sparse.set_len(9 << 20)).unwrap();

    assert_eq!(pair.pass(), 4 + BLOCK);
    assert!(disk_usage(&pair.target.path).unwrap() < 1 << 20);
    for name in ["a", "a/file"] {
        let mut value = [0; 3];
        rustix::fs::getxattr(pair.target.path.join(name), "user.colour", &mut value).unwrap();
        assert_eq!(&value, b"red");
    }
}

#[test]
fn a_later_pass_sends_only_the_blocks_that_differ() {
    let pair = Pair::new();
    for name in ["large", "shrinks", "thins"] {
        pair.write(name, noise(8));
    }
    for name in ["gone/deep/file", "kind", "one/same", "two/same", "linked"] {
        pair.write(name, name);
    }
    fs::hard_link(pair.path("linked"), pair.path("parted")).unwrap();
    pair.pass();
    assert_eq!(pair.pass(), 0);

    let open = |name| File::options().write(true).open(pair.path(name)).unwrap();
    open("large").write_all_at(b"new", 3 * BLOCK + 5).unwrap();
    assert_eq!(pair.pass(), BLOCK);

    open("shrinks").set_len(2 * BLOCK + 1).unwrap();
    open("thins").set_len(0).and_then(|()| open("thins").set_len(8 * BLOCK)).unwrap();
    fs::remove_dir_all(pair.path("gone")).unwrap();
    for name in ["kind", "parted"] {
        fs::remove_file(pair.path(name)).unwrap();
    }
    for name in ["kind/file", "parted"] {
        pair.write(name, "new");
    }
    for (from, to) in [("one", "three"), ("two", "one"), ("three", "two")] {
        fs::rename(pair.path(from), pair.path(to)).unwrap();
    }
    assert!(pair.pass() < 100);
}

#[test]
fn a_large_file_is_compared_block_by_block() {
    let pair = Pair::new();
    pair.write("large", noise(300));
    assert_eq!(pair.pass(), 300 * BLOCK);
    let file = File::options().write(true).open(pair.path("large")).unwrap();
    for number in [0, 63, 64, 128, 299, 300] {
        file.write_all_at(b"new", number * BLOCK).unwrap();
    }
    assert_eq!(pair.pass(), 5 * BLOCK + 3);
}

#[test]
fn a_pass_after_a_failed_one_trusts_only_what_is_on_disk() {
    let pair = Pair::new();
    pair.write("large", noise(32));
    assert!(pair.pass_if(|| Err(io::Error::other("an instance has started"))).is_err());
    pair.pass();
    assert!(pair.pass_if(|| Err(io::Error::other("again"))).is_err());
    let copy = File::options().write(true).open(pair.target.path.join("large")).unwrap();
    copy.write_all_at(b"torn", 0).unwrap();
    assert_eq!(pair.pass(), BLOCK, "VOL-6");
}

#[test]
fn a_file_that_has_not_changed_is_checked_and_not_read() {
    let mut pair = Pair::new();
    // Only a file that is some seconds old gets a stamp.
    pair.source.base = Path::new(env!("CARGO_MANIFEST_DIR")).join("src");
    pair.pass();
    assert_eq!(pair.pass(), 0);
    fs::write(pair.target.path.join("lib.rs"), "damaged").unwrap();
    assert!(pair.pass_if(|| Ok(())).is_err(), "VOL-6");
    assert!(pair.pass() > 0);
}

#[test]
fn files_that_vanish_are_counted_and_links_are_not_followed() {
    let mut pair = Pair::new();
    for name in ["a", "b/file", "c"] {
        pair.write(name, name);
    }
    let mut seen = Vec::new();
    let vanished = walk(&pair.source.base, Path::new(""), &mut |found| {
        if found.name == "a" {
            fs::remove_file(pair.path("c"))?;
            fs::rename(pair.path("b"), pair.dir.path().join("secret"))?;
            symlink("../secret", pair.path("b"))?;
        }
        seen.push(found.path.display().to_string());
        Ok(())
    });
    assert_eq!((vanished.unwrap(), seen), (1, ["", "a", "b"].map(str::to_owned).into()), "VOL-5");
    for below in ["b/file", "../secret"] {
        pair.source.below = below.into();
        assert!(pair.pass_if(|| Ok(())).is_err(), "VOL-5: {below}");
    }
}

#[test]
fn a_hostile_sender_writes_nothing_outside() {
    let pair = Pair::new();
    pair.write("victim", "mine");
    let (before, none) = (described(&pair.source.base), Path::new(""));
    let (root, out) = ((Kind::Directory, "", none), (Kind::Symlink, "out", &*pair.source.base));
    let victim = pair.path("victim");
    for entries in [
        [root, out, (Kind::NewFile, "out/victim", none)],
        [root, out, (Kind::NewFile, "../../from/victim", none)],
        [root, out, (Kind::NewFile, victim.to_str().unwrap(), none)],
        [root, out, (Kind::HardLink, "twin", Path::new("out/victim"))],
        [root, (Kind::Directory, "out", none), out],
        [root, (Kind::Symlink, "x", &victim), (Kind::ChangedFile, "x", none)],
    ] {
        assert!(pair.offer(&entries).is_err(), "VOL-6: {entries:?}");
        assert_eq!(described(&pair.source.base), before);
    }
    pair.offer(&[root, out, (Kind::NewFile, "plain", none)]).unwrap();
}

#[test]
fn an_untrusted_sender_gets_no_privileges() {
    let mut pair = Pair::new();
    pair.target.keeps_privileges = false;
    pair.write("shell", "");
    fs::set_permissions(pair.path("shell"), fs::Permissions::from_mode(0o6755)).unwrap();
    assert_eq!(pair.pass_if(|| Ok(())).unwrap().dropped, 1);
    assert_eq!(fs::metadata(pair.target.path.join("shell")).unwrap().mode() & 0o7777, 0o755);
}
