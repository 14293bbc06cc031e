//! How volumes are named. Replicas, agents and the CLI all build and read the names with these functions.
//!
//! | name | volume |
//! |---|---|
//! | `db-1.data` | That of the instance `db-1`. |
//! | `db-1.VOLUME-var-lib` | What `db-1` has at `/var/lib`, which is a `VOLUME` of its image. |
//! | `shop_uploads` | One that the app or workload `shop` shares. |
//! | `shop_FILE-app-db` | The mounted file `app.db`, once a service of `shop` has written to it. |
//! | `PIPELINE-etl_cache` | One that the steps of the pipeline `etl` share. |
//! | `WORKSPACE-etl_jb_…` | The workspace of one run of that pipeline. |
//! | `db-1.data~old-3x9f2k` | One that is set aside. The suffix says why, and no instance asks for such a name. |

use std::collections::BTreeSet;

/// Starts the name, within its app, of a volume that stands for a directory of a Compose project.
pub const DIRECTORY_PREFIX: &str = "dir-";

/// Starts the name, within its app, of a volume that holds one written file.
pub const FILE_PREFIX: &str = "FILE-";
/// The name of that file in the volume.
pub const FILE_NAME: &str = "file";
/// A spec mounts such a volume below this path. The agent gives the container only the file, at the file's own path.
pub const FILES_PATH: &str = "/.palisade-files";

/// Starts the name, within its instance, of the volume for a `VOLUME` of an image. No name in a spec has capitals.
const IMAGE_PREFIX: &str = "VOLUME";
/// The longest such name. A volume's full name must fit in that of a directory.
const IMAGE_BYTES_MAX: usize = 120;

/// Start the scopes of a pipeline's volumes. No app or workload has capitals in its name.
const PIPELINE_PREFIX: &str = "PIPELINE-";
const WORKSPACE_PREFIX: &str = "WORKSPACE-";
/// The length of an id without its prefix.
const ID_BYTES: usize = 26;
/// The longest full name that a mount can give.
pub const FULL_NAME_BYTES_MAX: usize = 127;

/// The suffix of a volume whose place another has taken.
pub const OLD: &str = "old";
/// The suffix of the copy that a move fills.
pub const COPY: &str = "copy";
/// The suffix of a standby copy.
pub const STANDBY: &str = "standby";
/// The suffix of a copy with the writes that a former primary never sent.
pub const UNSENT: &str = "unsent";
/// The suffix of a removed tenant's volume. The tenant's name follows it.
pub(crate) const ORPHAN: &str = "of-";

/// What a copy of a volume is for. Its name is where that is stored.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Role {
    /// Instances get it.
    Live,
    /// It follows the live copy, and can take over.
    Standby,
    /// A move fills it.
    MoveTarget,
    /// It is the source of a move, and has given itself this role in the last pass.
    HandedOver,
    /// It is filled from a backup or a snapshot.
    Restored,
    /// It is filled with a user's files.
    Imported,
    /// Another copy has taken its place.
    Replaced,
    /// It has the writes that a former primary never sent.
    Unsent,
    /// A node has reported it, and another copy has its name.
    Found,
    /// It has come out of the trash, and another copy has its name.
    Undeleted,
    /// Its tenant was removed.
    Orphaned,
    /// An agent has made it of an image's `VOLUME`, and its instance does not hold it yet.
    Offered,
    /// A later release has set it aside.
    Other,
}

impl Role {
    const SUFFIXES: [(Self, &str); 10] = [
        (Self::Standby, STANDBY),
        (Self::MoveTarget, COPY),
        (Self::Restored, "restored"),
        (Self::Imported, "imported"),
        (Self::Replaced, OLD),
        (Self::Unsent, UNSENT),
        (Self::Found, "found"),
        (Self::Undeleted, "undeleted"),
        (Self::Orphaned, ORPHAN),
        (Self::Offered, "offered"),
    ];

    /// The role of the copy with this name.
    #[must_use]
    pub fn of(name: &str) -> Self {
        if !is_aside(name) {
            return Self::Live;
        } else if is_handed_over(name) {
            return Self::HandedOver;
        }
        Self::SUFFIXES
            .iter()
            .find(|(_, suffix)| has_suffix(name, suffix))
            .map_or(Self::Other, |(role, _)| *role)
    }

    /// The name of a copy in this role. `tail` tells it from others: a part of its id, or an orphan's tenant.
    #[must_use]
    pub fn name(self, volume: &str, tail: &str) -> String {
        let suffix = Self::SUFFIXES
            .iter()
            .find(|(role, _)| *role == self)
            .map_or("other", |(_, suffix)| suffix);
        match self {
            Self::Live => plain_name(volume).to_owned(),
            Self::HandedOver => with_suffix(volume, OLD),
            _ => with_suffix(volume, &format!("{}-{tail}", suffix.trim_end_matches('-'))),
        }
    }
}

/// Whether a user has given a volume's id, and not its name.
#[must_use]
pub fn is_id(given: &str) -> bool {
    given.strip_prefix("vol_").is_some_and(|rest| rest.len() == ID_BYTES)
}

/// The name of a volume that an instance has for itself.
#[must_use]
pub fn own(instance: &str, volume: &str) -> String {
    format!("{instance}.{volume}")
}

/// The name, within its instance, of the volume for the `VOLUME` at an absolute path, unless that is too long. It spells the
/// path, so that a backup needs nothing else: `-` is a slash, and `X` starts a byte in hexadecimal.
#[must_use]
pub fn of_image_path(path: &str) -> Option<String> {
    let spell = |byte: u8| match byte {
        b'/' => "-".to_owned(),
        b'a'..=b'z' | b'0'..=b'9' => char::from(byte).to_string(),
        _ => format!("X{byte:02x}"),
    };
    let name = format!("{IMAGE_PREFIX}{}", String::from_iter(path.bytes().map(spell)));
    (path.starts_with('/') && name.len() <= IMAGE_BYTES_MAX).then_some(name)
}

/// The path of the `VOLUME` that a volume or a copy is for, if it is for one. The name may lack its instance.
#[must_use]
pub fn image_path(name: &str) -> Option<String> {
    let own = within_instance(name);
    let mut parts = own.strip_prefix(IMAGE_PREFIX)?.split('X');
    let mut bytes = parts.next()?.replace('-', "/").into_bytes();
    for part in parts {
        let (hex, rest) = part.split_at_checked(2)?;
        bytes.push(u8::from_str_radix(hex, 16).ok()?);
        bytes.extend(rest.replace('-', "/").bytes());
    }
    String::from_utf8(bytes).ok().filter(|path| of_image_path(path).as_deref() == Some(own))
}

/// `data`, for `db-1.data` and its copies.
#[must_use]
pub fn within_instance(name: &str) -> &str {
    let plain = plain_name(name);
    plain.split_once('.').map_or(plain, |(_, own)| own)
}

/// What [`Role::name`] has put after the role.
#[must_use]
pub fn tail(name: &str) -> Option<&str> {
    Some(name.split_once('~')?.1.split_once('-')?.1)
}

/// The workload and the number of the instance that a volume such as `db-1.data` belongs to.
#[must_use]
pub fn owner(name: &str) -> Option<(&str, u32)> {
    let (instance, _) = name.split_once('.')?;
    let (workload, number) = instance.rsplit_once('-')?;
    Some((workload, number.parse().ok()?))
}

/// The name of a volume that is shared within `scope`, which is an app or a workload.
#[must_use]
pub fn shared(scope: &str, volume: &str) -> String {
    format!("{scope}_{volume}")
}

/// The name of the volume that a file of an app becomes when it is written.
#[must_use]
pub fn of_file(scope: &str, file: &str) -> String {
    shared(scope, &format!("{FILE_PREFIX}{file}"))
}

/// Whether the name is that of a file's volume, or of a copy of one.
#[must_use]
pub fn is_of_file(name: &str) -> bool {
    shared_scope(name).is_some_and(|scope| name[scope.len() + 1..].starts_with(FILE_PREFIX))
}

/// The name of a volume that the steps of a pipeline share.
#[must_use]
pub fn of_pipeline(pipeline: &str, volume: &str) -> String {
    shared(&format!("{PIPELINE_PREFIX}{pipeline}"), volume)
}

/// The name of the workspace of a pipeline's run, which began with the job of this id.
#[must_use]
pub fn workspace(pipeline: &str, job: &str) -> String {
    shared(&format!("{WORKSPACE_PREFIX}{pipeline}"), job)
}

/// Whether the name is that of a workspace, or of a copy of one.
#[must_use]
pub fn is_workspace(name: &str) -> bool {
    let job =
        plain_name(name).strip_prefix(WORKSPACE_PREFIX).and_then(|rest| rest.split_once("_jb_"));
    job.is_some_and(|(_, id)| id.len() == ID_BYTES)
}

/// The shared volume that a mount in `scope` means. A mount can also give the full name, of any scope.
#[must_use]
pub fn of_shared_mount(scope: &str, volume: &str) -> String {
    if volume.contains('_') { volume.to_owned() } else { shared(scope, volume) }
}

/// The app or workload that shares the volume of this name, if it is shared.
#[must_use]
pub fn shared_scope(name: &str) -> Option<&str> {
    name.split_once('_').filter(|_| !name.contains('.')).map(|(scope, _)| scope)
}

/// A volume's name without the suffix of a copy.
#[must_use]
pub fn plain_name(name: &str) -> &str {
    name.split('~').next().unwrap_or_default()
}

/// The name with this suffix, in place of any that it had.
#[must_use]
pub fn with_suffix(name: &str, suffix: &str) -> String {
    format!("{}~{suffix}", plain_name(name))
}

/// Whether the name is that of a copy, or of a volume that was replaced by one.
#[must_use]
pub fn is_aside(name: &str) -> bool {
    name.contains('~')
}

/// Whether the name's suffix starts with one such as [`STANDBY`].
#[must_use]
pub(crate) fn has_suffix(name: &str, suffix: &str) -> bool {
    name.split_once('~').is_some_and(|(_, rest)| rest.starts_with(suffix))
}

/// Whether the source of a move gave itself this name in the last pass. The records add a part of the id to [`OLD`].
#[must_use]
pub(crate) fn is_handed_over(name: &str) -> bool {
    name.rsplit_once('~').is_some_and(|(_, suffix)| suffix == OLD)
}

/// The name of a new shared volume that Docker would call `name`. A shared volume's name has an underscore, and no dot.
#[must_use]
pub fn from_docker_name(name: &str) -> String {
    format!("{}{}", if name.contains('_') { "" } else { "_" }, name.replace('.', "-"))
}

/// The names that a volume may have under Docker Compose. An app does not record whether a hyphen was an underscore, so
/// each part has both spellings. A copy, a directory, a file and an instance's own volume have none.
#[must_use]
pub fn docker_names(volume: &str) -> Vec<String> {
    let Some(scope) = shared_scope(volume).filter(|_| !is_aside(volume)) else { return Vec::new() };
    let own = &volume[scope.len() + 1..];
    if scope.is_empty() {
        return vec![own.to_owned()];
    } else if format!("{own}-").starts_with(DIRECTORY_PREFIX) || is_of_file(volume) {
        return Vec::new();
    }

    let spellings = |part: &str| BTreeSet::from([part.to_owned(), part.replace('-', "_")]);
    let mut names = Vec::new();
    for scope in spellings(scope) {
        names.extend(spellings(own).iter().map(|own| shared(&scope, own)));
    }
    names
}

/// Whether Docker's `name` means this shared volume. `my_shop_db_data` also means `my-shop_db-data`, which is what the
/// volume `db_data` of the project `my_shop` becomes in an app.
#[must_use]
pub fn is_docker_name(name: &str, volume: &str) -> bool {
    let plain = |part: &str| part.to_ascii_lowercase().replace(['_', '.'], "-");
    let as_apps = |(at, _)| format!("{}_{}", plain(&name[..at]), plain(&name[at + 1..]));
    from_docker_name(name) == volume
        || name.match_indices('_').map(as_apps).any(|candidate| candidate == volume)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_role_has_its_released_spelling() {
        for suffix in "standby copy restored imported old unsent found undeleted of".split(' ') {
            let name = format!("shop_db~{suffix}-3x");
            assert_eq!(Role::of(&name).name("shop_db~old-1", "3x"), name);
        }
        assert_eq!(
            ["db", "db~old", "db~later-1"].map(Role::of),
            [Role::Live, Role::HandedOver, Role::Other]
        );
    }

    #[test]
    fn a_name_says_whose_volume_it_is() {
        assert_eq!(owner(&own("shop-db-2", "data")), Some(("shop-db", 2)));
        assert_eq!(owner("shop_data"), None);
        assert_eq!(shared_scope(&of_shared_mount("shop", "data")), Some("shop"));
        assert_eq!(shared_scope(&of_shared_mount("shop", "blog_data")), Some("blog"));
        assert_eq!(shared_scope("db-1.my_data"), None);
    }

    #[test]
    fn the_volumes_of_a_pipeline_are_shared_in_scopes_of_their_own() {
        let name = workspace("etl", "jb_01hf7yat004vymv6g6q7yrbbdv");
        assert_eq!(shared_scope(&name), Some("WORKSPACE-etl"));
        assert_eq!(shared_scope(&of_pipeline("etl", "cache")), Some("PIPELINE-etl"));
        assert!(is_workspace(&name) && is_workspace(&Role::Replaced.name(&name, "3x")));
        assert!(!is_workspace("WORKSPACE-etl_data") && !is_workspace(&name.to_lowercase()));
    }

    #[test]
    fn a_name_spells_the_path_of_an_images_volume() {
        assert_eq!(of_image_path("/var/lib/mysql").unwrap(), "VOLUME-var-lib-mysql");
        for path in ["/data", "/var/app/.n8n", "/a-b_c/X 1~é"] {
            let name = own("db-1", &of_image_path(path).unwrap());
            assert_eq!(image_path(&Role::Replaced.name(&name, "3x")).unwrap(), path);
        }
        for other in ["db-1.data", "db-1.VOLUMES", "db-1.VOLUME-X", "VOLUME-a_b"] {
            assert_eq!(image_path(other), None, "{other}");
        }
    }

    #[test]
    fn a_shared_volume_has_names_under_compose() {
        for (volume, names) in [
            ("shop_db", "shop_db"),
            ("my-shop_db-data", "my-shop_db-data my-shop_db_data my_shop_db-data my_shop_db_data"),
            ("_old-media", "old-media"),
            ("shop_dir", ""),
            ("shop_dir-data", ""),
            ("shop_db~old-3x", ""),
            ("db-1.data", ""),
        ] {
            assert_eq!(docker_names(volume).join(" "), names);
            assert!(docker_names(volume).iter().all(|name| is_docker_name(name, volume)));
        }
    }

    #[test]
    fn a_name_has_one_suffix() {
        let name = with_suffix("db-1.data~copy-3x9f2k", OLD);
        assert_eq!(name, "db-1.data~old");
        assert!(is_aside(&name) && !is_aside(plain_name(&name)));
        assert!(is_handed_over(&name) && !is_handed_over("db-1.data~old-3x9f2k"));
        assert!(has_suffix(&name, OLD) && !has_suffix("old-1.data~of-old", OLD));
    }
}
