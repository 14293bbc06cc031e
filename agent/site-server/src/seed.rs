//! The files that the installer unpacks into the installed system.

use std::io;

use palisade_site::Deliver;
use serde_json::json;

const TOKEN_FILE: &str = "/etc/palisade/join-token";
const JOIN_UNIT: &str = "\
[Unit]
Description=Join the Palisade cluster
Wants=network-online.target
After=network-online.target
StartLimitIntervalSec=0
ConditionPathExists=/etc/palisade/join-token

[Service]
Type=oneshot
ExecStartPre=systemctl enable palisade-agent.service
ExecStart=/etc/palisade/join
ExecStartPost=systemctl start --no-block palisade-agent.service
Restart=on-failure
RestartSec=10

[Install]
WantedBy=multi-user.target
";

fn quote(text: &str) -> String {
    format!("'{}'", text.replace('\'', r"'\''"))
}

fn join_script(deliver: &Deliver) -> String {
    let mut flags = vec![format!("--name={}", deliver.node_name)];
    flags.extend(deliver.servers.iter().map(|server| format!("--server={server}")));
    flags.extend(deliver.pins.iter().map(|pin| format!("--pin={pin}")));
    flags.extend(deliver.labels.iter().map(|(key, value)| format!("--label={key}={value}")));
    let flags: Vec<String> = flags.iter().map(|flag| quote(flag)).collect();
    format!(
        "#!/bin/sh\n# Joins this machine to its Palisade cluster.\nset -e\n\
         palisade agent join --token-file={TOKEN_FILE} {} \"$@\"\nrm -f {TOKEN_FILE}\n",
        flags.join(" ")
    )
}

/// A tar archive to unpack at the root. `secret` is the join token's.
pub(crate) fn archive(deliver: &Deliver, secret: &str) -> io::Result<Vec<u8>> {
    let token = format!("palj1.{}.{secret}\n", deliver.token_id);
    let meta_data = json!({"instance-id": deliver.workflow, "local-hostname": deliver.node_name});
    // cloud-init recognises user data by its first line.
    let user_data = deliver.user_data.trim_start_matches('\u{feff}').replace("\r\n", "\n");
    let files = [
        ("etc/hostname", 0o644, format!("{}\n", deliver.node_name)),
        ("etc/palisade/join-token", 0o600, token),
        ("etc/palisade/join", 0o755, join_script(deliver)),
        ("etc/systemd/system/palisade-join.service", 0o644, JOIN_UNIT.to_owned()),
        ("var/lib/cloud/seed/nocloud/meta-data", 0o600, format!("{meta_data}\n")),
        ("var/lib/cloud/seed/nocloud/user-data", 0o600, user_data),
    ];
    let mut archive = tar::Builder::new(Vec::new());
    for (path, mode, content) in files {
        let mut header = header(tar::EntryType::Regular, mode, content.len());
        archive.append_data(&mut header, path, content.as_bytes())?;
    }
    archive.append_link(
        &mut header(tar::EntryType::Symlink, 0o777, 0),
        "etc/systemd/system/multi-user.target.wants/palisade-join.service",
        "/etc/systemd/system/palisade-join.service",
    )?;
    archive.into_inner()
}

fn header(kind: tar::EntryType, mode: u32, bytes: usize) -> tar::Header {
    let mut header = tar::Header::new_gnu();
    header.set_entry_type(kind);
    header.set_mode(mode);
    header.set_size(bytes as u64);
    header.set_uid(0);
    header.set_gid(0);
    header
}
