//! Finds the volumes that go with some of an app's services.

use std::collections::BTreeSet;

use palisade_client::{BASE, Call, segment};
use palisade_node_config::volume_names;
use serde_json::Value;

use crate::{
    Session,
    commands::{
        app::{
            project::names,
            responses::{AppRecord, Change, Plan},
            target::Target,
        },
        responses::{
            Volume,
            document::{Mount, Task, at_any_depth},
        },
    },
    output::Outcome,
    session::Whose,
};

/// Which volumes a removal deletes.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(in crate::commands::app) enum Volumes {
    #[default]
    None,
    /// Those that an instance has for itself, and that started from its image.
    Anonymous,
    All,
}

impl Volumes {
    /// The records of those that these services mount, and no other does.
    pub(super) async fn find(
        self,
        session: &Session,
        target: &Target,
        app: &AppRecord,
        services: &BTreeSet<String>,
        written: &Value,
    ) -> Outcome<Vec<Volume>> {
        if self == Self::None || app.volumes.is_empty() {
            return Ok(Vec::new());
        }
        // The harms of the dry run below are not those of the command, and must not be printed.
        let client = session.client()?.observing_writes(|_, _| {});
        let call = Call::get(format!("{}/document", target.path()));
        let deployed = client.call(target.whose.say(call)).await?.body;

        let staying = &app.services() - services;
        let used = Self::All.mounted(app, &deployed, &staying);
        let mut unused = self.mounted(app, &deployed, services);
        unused.extend(self.mounted(app, written, services));
        unused.retain(|name| !used.contains(name));

        if self == Self::All && !unused.is_empty() {
            // The cluster knows which must stay, such as external ones.
            let call = Call::delete(target.path()).query("volumes", true).dry_run(true);
            let plan = Plan::new(client.call(target.whose.say(call)).await?.body)?;
            unused.retain(|name| {
                plan.members
                    .iter()
                    .any(|member| member.name == *name && member.change == Change::Removed)
            });
        }
        Ok(app.volumes.iter().filter(|volume| unused.contains(&volume.name)).cloned().collect())
    }

    /// The names of the app's volumes of this kind that these services mount in a document.
    fn mounted(
        self,
        app: &AppRecord,
        document: &Value,
        services: &BTreeSet<String>,
    ) -> BTreeSet<String> {
        let mut found = BTreeSet::new();
        for (at, service) in names(document).filter(|(_, service)| services.contains(*service)) {
            let tasks: Vec<Task> = at_any_depth(document.pointer(&at).unwrap_or(&Value::Null));
            let mut mounts = Vec::from_iter(tasks.into_iter().flat_map(|task| task.mounts));
            if self == Self::Anonymous {
                mounts.retain(|mount| mount.from_image && !mount.shared);
            }

            for volume in &app.volumes {
                if mounts.iter().any(|mount| is_volume_of(&volume.name, &app.name, service, mount))
                {
                    found.insert(volume.name.clone());
                }
            }
        }
        found
    }
}

/// A shared volume is `APP_VOLUME`, unless the mount has its full name. Any other is `APP-SERVICE-NUMBER.VOLUME`.
fn is_volume_of(name: &str, app: &str, service: &str, mount: &Mount) -> bool {
    let Some(volume) = mount.volume.as_deref() else { return false };
    if mount.shared {
        return name == volume || name == volume_names::shared(app, volume);
    }
    let workload = palisade_compose::to_app_name(&format!("{app}-{service}"));
    let rest = name.strip_prefix(&format!("{workload}-"));
    let parts = rest.and_then(|rest| rest.split_once('.'));
    parts.is_some_and(|(number, own)| number.parse::<u64>().is_ok() && own == volume)
}

/// Keeps the services that have data in an anonymous volume, or in their image's `VOLUME`.
pub(in crate::commands::app) fn retain_with_anonymous(
    services: &mut BTreeSet<String>,
    app: &AppRecord,
    document: &Value,
) {
    services.retain(|service| {
        let only = BTreeSet::from([service.clone()]);
        app.members.iter().any(|member| member.service == *service && member.has_image_data)
            || !Volumes::Anonymous.mounted(app, document, &only).is_empty()
    });
}

pub(super) fn deletion(volume: &Volume) -> Call {
    let path = format!("{BASE}/volumes/{}", segment(&volume.id));
    Whose::named(&volume.tenant).say(Call::delete(path))
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn a_service_does_not_take_the_volumes_of_one_with_a_longer_name() {
        let volumes = ["shop-web-1.tmp", "shop-web-2-1.tmp", "shop_data", "shop_other"];
        let app = json!({"name": "shop", "volumes": volumes.map(|name| json!({"name": name}))});
        let app = AppRecord::sample(app);
        let mounts = json!([
            {"volume": "tmp", "fromImage": true},
            {"volume": "data", "fromImage": true, "shared": true},
        ]);
        let document = json!({"workloads": [{"name": "web", "task": {"mounts": mounts}}]});
        let web = BTreeSet::from(["web".to_owned()]);
        let found = |kind: Volumes| Vec::from_iter(kind.mounted(&app, &document, &web));
        assert_eq!(found(Volumes::Anonymous), ["shop-web-1.tmp"]);
        assert_eq!(found(Volumes::All), ["shop-web-1.tmp", "shop_data"]);
    }
}
