//! Resolves `user:` as systemd resolves `User=`: by name or number, through NSS, with the user's
//! supplementary groups.
//!
//! NSS is reached through `getent`, which needs no unsafe code and also works from a statically
//! linked binary. Without `getent`, `/etc/passwd` and `/etc/group` are read.
//!
//! `isolated:UID` is a tenant's own user. It is never looked up, so it has no groups but its own.

use std::{
    io,
    path::Path,
    process::{Command, Stdio},
};

use rustix::process::{Gid, Uid};

use super::{Problem, launch::resolve_command};
use crate::system::SYSTEM_PATH;

/// The user of a process that names none. The small shim cannot import it from `palisade_node_config`.
pub(crate) const DEFAULT_UID: u32 = 65_530;

/// The user that a process runs as.
#[derive(Clone, Debug, PartialEq, Eq, serde::Serialize, serde::Deserialize)]
pub(crate) struct User {
    pub(crate) uid: u32,
    pub(crate) gid: u32,
    /// Supplementary groups, including `gid`.
    pub(crate) groups: Vec<u32>,
    pub(crate) name: String,
    /// Empty: none.
    pub(crate) home: String,
    /// Empty: none.
    pub(crate) shell: String,
}

impl User {
    /// A user without a passwd entry. Its group is the same number, never root's.
    fn numbered(uid: u32) -> Self {
        let (name, home, shell) = (uid.to_string(), String::new(), String::new());
        Self { uid, gid: uid, groups: vec![uid], name, home, shell }
    }

    /// The variables that a login would set.
    pub(crate) fn variables(&self) -> impl Iterator<Item = (String, String)> {
        let Self { name, home, shell, .. } = self;
        let all = [("USER", name), ("LOGNAME", name), ("HOME", home), ("SHELL", shell)];
        let known = all.into_iter().filter(|(_, value)| !value.is_empty());
        known.map(|(variable, value)| (variable.to_owned(), value.clone()))
    }

    /// Permanently switches the calling process, which must have one thread, to this user.
    pub(crate) fn assume(&self) -> io::Result<()> {
        let groups: Vec<Gid> = self.groups.iter().copied().map(Gid::from_raw).collect();
        rustix::thread::set_thread_groups(&groups)?;
        rustix::thread::set_thread_gid(Gid::from_raw(self.gid))?;
        Ok(rustix::thread::set_thread_uid(Uid::from_raw(self.uid))?)
    }
}

/// The id in `isolated:UID`, the form in which the control plane names a tenant's own user.
pub(crate) fn isolated_uid(user: &str) -> Option<u32> {
    user.strip_prefix("isolated:")?.parse().ok().filter(|uid| ![0, 0xffff, u32::MAX].contains(uid))
}

/// Whether this is the user that the control plane chooses for a process that names none.
pub(crate) fn is_default(user: &str) -> bool {
    user.parse() == Ok(DEFAULT_UID)
}

/// The user of that name or number; `None` when there is none, or `wanted` is empty.
pub(crate) fn lookup(wanted: &str) -> Result<Option<User>, Problem> {
    if wanted.is_empty() {
        return Ok(None);
    }
    if let Some(uid) = isolated_uid(wanted) {
        return Ok(Some(User::numbered(uid)));
    }
    // An account with this number must not lend it groups or a home directory.
    if is_default(wanted) {
        return Ok(Some(User::numbered(DEFAULT_UID)));
    }
    let getent = resolve_command("getent", SYSTEM_PATH, Path::new("/")).ok();
    resolve(getent.as_deref(), Path::new("/etc"), wanted).map_err(|error| {
        Problem::new("USER_LOOKUP_FAILED", format!("cannot look up the user `{wanted}`: {error}"))
    })
}

fn resolve(getent: Option<&Path>, etc: &Path, wanted: &str) -> io::Result<Option<User>> {
    let number = wanted.bytes().all(|byte| byte.is_ascii_digit()).then(|| wanted.parse::<u32>());
    let number = match number {
        // Both are -1 to some system call.
        Some(Ok(0xffff | u32::MAX) | Err(_)) => return Ok(None),
        // getent would read these as an option or a number.
        None if wanted.starts_with(['-', '+', ' ']) => return Ok(None),
        number => number.and_then(Result::ok),
    };
    let file = |name: &str| Ok(crate::system::durable::read(&etc.join(name))?.unwrap_or_default());
    let entry = match ask(getent, "passwd", wanted)? {
        Some(entry) => entry,
        None => {
            let is_it = |line: &&[u8]| match number {
                Some(uid) => column(line, 2) == Some(uid.to_string().as_bytes()),
                None => column(line, 0) == Some(wanted.as_bytes()),
            };
            let passwd: io::Result<Vec<u8>> = file("passwd");
            passwd?.split(|byte| *byte == b'\n').find(is_it).unwrap_or_default().to_vec()
        }
    };
    if entry.is_empty() {
        return Ok(number.map(User::numbered));
    }
    let mut user = parse(entry.trim_ascii_end())?;
    let groups: Vec<u32> = match ask(getent, "initgroups", &user.name)? {
        Some(line) => {
            let line = String::from_utf8_lossy(&line);
            let gids = line.strip_prefix(&user.name).unwrap_or_default().split_ascii_whitespace();
            gids.filter_map(|gid| gid.parse().ok()).collect()
        }
        None => groups_in(&String::from_utf8_lossy(&file("group")?), &user.name),
    };
    user.groups.extend(groups);
    user.groups.retain(|gid| *gid != u32::MAX);
    user.groups.sort_unstable();
    user.groups.dedup();
    Ok(Some(user))
}

/// The entry, which is empty for an unknown key. `None`: no `getent` knows this database.
fn ask(getent: Option<&Path>, database: &str, key: &str) -> io::Result<Option<Vec<u8>>> {
    let Some(getent) = getent else { return Ok(None) };
    let output = Command::new(getent).args([database, key]).stdin(Stdio::null()).output()?;
    match output.status.code() {
        Some(0) => Ok(Some(output.stdout)),
        Some(1) => Ok(None),
        Some(2) => Ok(Some(Vec::new())),
        _ => Err(io::Error::other(format!("`getent {database}` failed ({})", output.status))),
    }
}

fn column(line: &[u8], index: usize) -> Option<&[u8]> {
    line.split(|byte| *byte == b':').nth(index)
}

/// The comment field may be in any encoding; the fields that are used must be UTF-8.
fn parse(entry: &[u8]) -> io::Result<User> {
    let text = |index: usize| {
        String::from_utf8(column(entry, index).unwrap_or_default().to_vec())
            .map_err(|_| io::Error::other("its name, home directory or shell is not UTF-8"))
    };
    let id = |index: usize| {
        let id = text(index)?.parse::<u32>().ok().filter(|id| *id != u32::MAX);
        id.ok_or_else(|| io::Error::other("its passwd entry has no valid user and group id"))
    };
    let (uid, gid) = (id(2)?, id(3)?);
    Ok(User { uid, gid, groups: vec![gid], name: text(0)?, home: text(5)?, shell: text(6)? })
}

fn groups_in(file: &str, user: &str) -> Vec<u32> {
    let gid = |line: &str| {
        let mut fields = line.split(':');
        let (gid, members) = (fields.nth(2)?.parse().ok()?, fields.next()?);
        members.split(',').any(|member| member == user).then_some(gid)
    };
    file.lines().filter_map(gid).collect()
}

#[cfg(test)]
mod tests {
    use std::{fs, os::unix::fs::PermissionsExt};

    use super::*;

    fn etc() -> tempfile::TempDir {
        let dir = tempfile::tempdir().unwrap();
        let passwd = b"web:x:33:34:Andr\xe9:/var/www:/bin/false\nodd:x:35:35::/h\xe9:/bin/sh\n";
        fs::write(dir.path().join("passwd"), passwd).unwrap();
        fs::write(dir.path().join("group"), "ssl:x:103:db,web\nadm:x:4:website\n").unwrap();
        dir
    }

    #[test]
    fn users_are_found_by_name_and_by_number_with_their_groups() {
        let etc = etc();
        let user = resolve(None, etc.path(), "web").unwrap().unwrap();
        assert_eq!((user.uid, user.gid, &user.groups[..]), (33, 34, &[34, 103][..]));
        assert_eq!(resolve(None, etc.path(), "33").unwrap(), Some(user));
        for unknown in ["nobody-here", "65535", "4294967295", "99999999999", "-1", "+33"] {
            assert_eq!(resolve(None, etc.path(), unknown).unwrap(), None, "{unknown}");
        }
        assert!(resolve(None, etc.path(), "odd").unwrap_err().to_string().contains("UTF-8"));
    }

    #[test]
    fn a_number_without_an_entry_has_no_group_of_another_user() {
        let user = resolve(None, etc().path(), "5000").unwrap().unwrap();
        assert_eq!((user.uid, user.gid, user.groups), (5000, 5000, vec![5000]));
    }

    #[test]
    fn a_user_that_only_nss_knows_is_found_and_a_failure_is_not_an_unknown_user() {
        let etc = etc();
        let getent = etc.path().join("getent");
        let script = "#!/bin/sh\ncase \"$*\" in\n\
            'passwd ldap') echo 'ldap:*:7001:7000::/srv/ldap:/bin/bash';;\n\
            'initgroups ldap') echo 'ldap      7100 7200';;\n\
            'passwd broken') exit 70;;\n*) exit 2;;\nesac\n";
        // Written by another process: a file that this one has open for writing cannot be executed.
        let write = ["-c", "printf %s \"$0\" > \"$1\"", script];
        assert!(Command::new("sh").args(write).arg(&getent).status().unwrap().success());
        fs::set_permissions(&getent, fs::Permissions::from_mode(0o755)).unwrap();
        let find = |name| resolve(Some(&getent), etc.path(), name);
        assert_eq!(find("ldap").unwrap().unwrap().groups, [7000, 7100, 7200]);
        assert_eq!(find("other").unwrap(), None);
        assert!(find("broken").is_err());
    }
}
