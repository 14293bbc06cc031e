//! The loss of a machine in words, for `doctor --production` and the console.

use palisade_values::size::rounded;

use super::{DataLoss, DataProtection, InstanceLoss, InstanceOutlook, MachineLoss};

impl MachineLoss {
    /// What stops and what is lost, one line each. `state_backup_at` is that of the report.
    #[must_use]
    pub fn consequences(&self, state_backup_at: Option<&str>) -> Vec<String> {
        let mut lines = Vec::new();
        if self.loses_quorum {
            lines.push(
                "stops  the control plane: nothing is deployed or replaced until you recover it"
                    .to_owned(),
            );
        } else {
            lines.extend(
                self.replicas
                    .iter()
                    .map(|id| format!("stops  replica {id}: the others are a majority")),
            );
        }
        match self.other_ingress_nodes {
            Some(0) => lines.push("stops  all routes: it is the only ingress node".to_owned()),
            Some(_) => lines.push(
                "stops  its ingress: visitors need another ingress node, or a public address that moves".to_owned(),
            ),
            None => {}
        }
        lines.extend(self.instances.iter().map(|instance| stopped(instance, self.loses_quorum)));

        if self.loses_state {
            lines.push(format!("loses  the cluster's state: {}", extent(state_backup_at)));
        }
        lines.extend(self.data.iter().map(lost));
        if !self.loses_state && self.data.is_empty() {
            lines.push("loses  no data".to_owned());
        }
        lines
    }
}

fn stopped(instance: &InstanceLoss, loses_quorum: bool) -> String {
    let to = instance.to.as_deref().unwrap_or("another node");
    let outlook = match instance.outlook {
        InstanceOutlook::Replaced if loses_quorum => format!("starts on {to} after that recovery"),
        InstanceOutlook::Replaced => format!("starts again on {to}"),
        InstanceOutlook::NoCapacity if instance.misfits.is_empty() => {
            "its pool has no other node".to_owned()
        }
        InstanceOutlook::NoCapacity => {
            format!("fits on no other node ({})", instance.misfits.join("; "))
        }
        InstanceOutlook::WaitsForData => {
            "stays down until you restore its data or give that up".to_owned()
        }
        InstanceOutlook::WaitsForPromotion => {
            format!("its standby on {to} is not ready, so you may have to promote that")
        }
        InstanceOutlook::NotReplaced => "its spec asks for no replacement".to_owned(),
        InstanceOutlook::Unknown => "a newer palisade can say what follows".to_owned(),
    };
    match instance.healthy_elsewhere {
        0 => format!("stops  {}: {outlook}", instance.name),
        others => format!("stops  {} ({others} healthy elsewhere): {outlook}", instance.name),
    }
}

fn lost(data: &DataLoss) -> String {
    let size = data.bytes.map(|bytes| format!(" ({})", rounded(bytes))).unwrap_or_default();
    if let Some(standby) = &data.standby
        && let Some(lag) = standby.lag()
    {
        let (name, node) = (&data.name, &standby.node_name);
        return format!("loses  {name}{size}: up to {lag} of writes; its standby is on {node}");
    }

    let remark = match data.protection {
        _ if data.standby.is_some() => "; its standby is not ready",
        DataProtection::ScheduledToDirectory if data.last_backup_at.is_some() => {
            ", or everything if the store's directory is on this machine"
        }
        DataProtection::OptedOut => "; its spec opts out of backups",
        DataProtection::ImageVolume => " in its image's VOLUME",
        DataProtection::HostPath => " in its host paths",
        _ => "",
    };
    format!("loses  {}{size}: {}{remark}", data.name, extent(data.last_backup_at.as_deref()))
}

fn extent(backup_at: Option<&str>) -> String {
    match backup_at {
        Some(time) => format!("changes since the backup of {time}"),
        None => "everything".to_owned(),
    }
}
