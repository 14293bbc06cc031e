//! Checks what a write leaves in its directory, also after an error or a crash.

use std::{
    fs,
    os::unix::fs::{MetadataExt, symlink},
    path::PathBuf,
};

use tempfile::TempDir;

use super::*;

/// A directory with one file.
fn old_file() -> (TempDir, PathBuf) {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("file");
    replace(&path, b"old", 0o644).unwrap();
    (dir, path)
}

fn names(dir: &TempDir) -> Vec<String> {
    let entries = fs::read_dir(dir).unwrap().map(|entry| entry.unwrap().file_name());
    let mut names = Vec::from_iter(entries.map(|name| name.into_string().unwrap()));
    names.sort();
    names
}

fn mode(path: &Path) -> u32 {
    fs::metadata(path).unwrap().mode() & 0o7777
}

#[test]
fn a_write_replaces_the_content_and_the_mode() {
    for durability in [Durability::Full, Durability::Content, Durability::None] {
        let (dir, path) = old_file();
        Writer::new(0o600).durability(durability).write(&path, b"new").unwrap();
        assert_eq!((fs::read(&path).unwrap(), mode(&path)), (b"new".to_vec(), 0o600));
        assert_eq!(names(&dir), ["file"]);
    }
}

#[test]
fn readers_see_the_old_content_until_the_new_is_whole() {
    let (dir, path) = old_file();
    let fill = |file: &mut File| {
        file.write_all(b"new")?;
        assert_eq!(fs::read(&path)?, b"old");
        assert_eq!(names(&dir), [".file.palisade", "file"]);
        Ok(())
    };
    Writer::new(0o600).hidden().write_with(&path, fill).unwrap();
    assert_eq!(fs::read(&path).unwrap(), b"new");
}

#[test]
fn a_secret_is_never_readable_by_others() {
    let (_dir, path) = old_file();
    let own = fs::metadata(&path).unwrap();
    for writer in [Writer::new(0o600), Writer::new(0o640).owner((own.uid(), own.gid()))] {
        let fill = |file: &mut File| {
            assert_eq!(file.metadata()?.mode() & 0o077, 0);
            Ok(())
        };
        writer.write_with(&path, fill).unwrap();
    }
    assert_eq!(mode(&path), 0o640);
}

#[test]
fn an_exact_mode_ignores_the_umask() {
    let (_dir, path) = old_file();
    Writer::new(0o666).exact_mode().write(&path, b"").unwrap();
    assert_eq!(mode(&path), 0o666);
}

#[test]
fn an_error_leaves_the_old_content_and_no_temporary_file() {
    let (dir, path) = old_file();
    let full = Writer::new(0o600).write_with(&path, |_| Err(io::ErrorKind::StorageFull.into()));
    assert_eq!(full.unwrap_err().kind(), io::ErrorKind::StorageFull);

    let taken = Writer::new(0o600).keep_existing().write(&path, b"new");
    assert_eq!(taken.unwrap_err().kind(), io::ErrorKind::AlreadyExists);

    // Only the rename fails here.
    fs::create_dir(dir.path().join("folder")).unwrap();
    replace(&dir.path().join("folder"), b"new", 0o600).unwrap_err();

    assert_eq!(fs::read(&path).unwrap(), b"old");
    assert_eq!(names(&dir), ["file", "folder"]);
}

#[test]
fn the_next_write_removes_what_a_crash_left() {
    let (dir, path) = old_file();
    fs::write(dir.path().join("file.new"), "half of a longer text").unwrap();
    replace(&path, b"new", 0o600).unwrap();
    assert_eq!((fs::read(&path).unwrap(), mode(&path)), (b"new".to_vec(), 0o600));
    assert_eq!(names(&dir), ["file"]);
}

#[test]
fn a_removal_includes_what_a_crash_left() {
    let (dir, path) = old_file();
    fs::write(dir.path().join(".file.palisade"), "half").unwrap();
    for _ in 0..2 {
        Writer::new(0o600).hidden().remove(&path).unwrap();
        assert_eq!(names(&dir), [""; 0]);
    }
}

#[test]
fn links_are_replaced_and_not_followed() {
    let (dir, path) = old_file();
    let link = dir.path().join("link");
    Writer::new(0o600).link(&link, &path).unwrap();
    assert_eq!(fs::read_link(&link).unwrap(), path);

    symlink(&path, dir.path().join("link.new")).unwrap();
    replace(&link, b"new", 0o600).unwrap();
    assert_eq!(fs::read(&path).unwrap(), b"old");
    assert_eq!(names(&dir), ["file", "link"]);
}

#[test]
fn a_new_file_with_the_longest_name_is_written_in_an_open_directory() {
    let (dir, name) = (tempfile::tempdir().unwrap(), "n".repeat(255));
    let open = File::open(&dir).unwrap();
    let writer = Writer::new(0o600).temporary(".short").keep_existing();
    writer.write_in(open.as_fd(), name.as_ref(), b"new").unwrap();
    assert_eq!(names(&dir), [name]);
}

#[test]
fn a_bare_name_is_in_the_working_directory() {
    assert_eq!(parent(Path::new("file")), Path::new("."));
    assert_eq!(
        replace(Path::new("/"), b"", 0o600).unwrap_err().kind(),
        io::ErrorKind::InvalidInput
    );
}
