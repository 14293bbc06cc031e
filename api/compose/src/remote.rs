//! A volume with NFS or CIFS `driver_opts`, or with another driver. Its passwords become secrets of the app.

use std::collections::BTreeMap;

use palisade_node_config::container::{LOCAL_DRIVER, RemoteVolume};

use crate::{Secret, keys::NEEDS_APP, node::Node, service::Context, to_name};

/// An option whose name contains one of these is kept out of the spec.
const SECRET_WORDS: [&str; 5] = ["pass", "secret", "token", "key", "credential"];

fn plugin<'a>(definition: &Node<'a>) -> Option<&'a str> {
    definition.child("driver").text().filter(|driver| !["", LOCAL_DRIVER].contains(driver))
}

/// The path that the `driver_opts` of a top-level volume bind.
pub(crate) fn bound_path<'a>(definition: &Node<'a>) -> Option<&'a str> {
    let options = definition.child("driver_opts");
    let is_bind = options.child("o").text()?.split(',').any(|option| option == "bind");
    options.child("device").text().filter(|_| is_bind)
}

/// Whether the data of a top-level volume is outside the cluster.
pub(crate) fn is_remote(definition: &Node) -> bool {
    let options = definition.child("driver_opts");
    let is_on_node =
        options.is_off() || options.value["device"] == "tmpfs" || bound_path(definition).is_some();
    plugin(definition).is_some() || !is_on_node
}

/// Converts the top-level volume of this key, and adds the secrets that it needs.
pub(crate) fn convert(key: &str, context: &Context, secrets: &mut Vec<Secret>) -> RemoteVolume {
    let definition = context.root.child("volumes").child(key);
    if !context.target.is_app() {
        definition.refuse(NEEDS_APP);
    }
    if !definition.child("external").is_off() {
        definition.refuse("cannot be external and have a driver or its options; remove `external`");
    }

    let mut volume = RemoteVolume::default();
    for (name, value) in definition.child("driver_opts").entries() {
        volume.options.insert(name.to_owned(), value.text().unwrap_or_default().to_owned());
    }
    if let Some(plugin) = plugin(&definition) {
        // As under Compose, so that the plugin finds the data that it has.
        let default = format!("{}_{key}", context.variables.project);
        volume.name = definition.child("name").text().map_or(default, str::to_owned);
        volume.driver = Some(plugin.to_owned());
    }
    match volume.check() {
        Ok(()) => definition.warn(format!(
            "needs a node whose agent has {} in the option docker.allowRemoteVolumes, which \
             `palisade cluster install --driver-option` sets; it is not backed up",
            volume.kind()
        )),
        Err(why) => definition.refuse(why),
    }

    for (option, value) in take_secrets(&mut volume) {
        let name = format!("{}--{}-{}", context.app_name(), to_name(key), to_name(&option));
        if name != to_name(&name) {
            definition.refuse(format!(
                "needs the secret {name}, which is no valid name; rename the volume"
            ));
        }
        volume.secret_options.entry(option).or_default().secret.clone_from(&name);
        secrets.push(Secret { name, value: value.into_bytes() });
    }
    volume
}

fn is_secret(name: &str, value: &str) -> bool {
    let name = name.to_ascii_lowercase();
    let has_secret_name = SECRET_WORDS.iter().any(|word| name.contains(word));
    // CIFS takes `user=NAME%PASSWORD`, and some plugins take a list of mount options.
    let holds_password = (name.starts_with("user") && value.contains('%'))
        || value.contains("password=")
        || value.contains("pass=");
    !value.is_empty() && (has_secret_name || holds_password)
}

/// Removes the options that hold secrets, and returns them.
fn take_secrets(volume: &mut RemoteVolume) -> BTreeMap<String, String> {
    let mut secrets = BTreeMap::<String, String>::new();
    if volume.plugin().is_some() {
        secrets.clone_from(&volume.options);
        secrets.retain(|name, value| is_secret(name, value));
        volume.options.retain(|name, _| !secrets.contains_key(name));
    } else if let Some(list) = volume.options.get_mut("o") {
        let mut public = Vec::new();
        for option in mount_options(list) {
            match option.split_once('=') {
                Some((name, value)) if is_secret(name, value) => {
                    secrets.insert(name.trim().to_owned(), value.to_owned());
                }
                _ => public.push(option.clone()),
            }
        }
        *list = public.join(",");
    }
    secrets
}

/// Splits at single commas. Two commas stand for one in a CIFS password, and stay as they are.
fn mount_options(list: &str) -> Vec<String> {
    list.replace(",,", "\0").split(',').map(|option| option.replace('\0', ",,")).collect()
}
