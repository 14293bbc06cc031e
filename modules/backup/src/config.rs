//! The settings of scheduled backups in `replica.toml`.

use std::path::PathBuf;

use serde::{Deserialize, Serialize};

/// `[backup]` in `replica.toml`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
pub struct BackupConfig {
    /// The backup directory. Unless it is on a shared file system, backups are spread over the replicas. Set either
    /// this or `s3`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub directory: Option<PathBuf>,
    /// Hours between backups.
    pub every_hours: u32,
    /// How many are kept.
    #[serde(default = "keep_default")]
    pub keep: u32,
    /// The bucket that they are sent to.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub s3: Option<S3Config>,
}

/// `[backup.s3]` in `replica.toml`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
pub struct S3Config {
    /// `https://host` or `http://host:port`; the bucket's name is put into the path.
    pub endpoint: String,
    /// The bucket; it must be there.
    pub bucket: String,
    /// The region that requests are signed for.
    #[serde(default = "region_default")]
    pub region: String,
    /// What objects' names begin with, such as `palisade/`.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub prefix: String,
    /// A TOML file of mode 0600 with `accessKeyId` and `secretAccessKey`; absent: the environment has them.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub credentials_file: Option<PathBuf>,
    /// The CA certificates to check the server by; absent: the system's.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub ca_file: Option<PathBuf>,
}

fn region_default() -> String {
    "us-east-1".to_owned()
}

fn keep_default() -> u32 {
    7
}
