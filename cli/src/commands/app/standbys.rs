//! What `up` and `ps` say about the standbys of an app's volumes.

use std::time::Duration;

use palisade_client::{Client, edge};
use palisade_contract::standby::StandbyStatus;

use super::{responses::AppRecord, target::Target};
use crate::{
    commands::job::follow::pause,
    output::{self, Outcome, Progress},
};

/// The first copy of a large volume takes longer, and the app serves meanwhile.
const WAIT_LIMIT: Duration = Duration::from_secs(20);

/// The volumes that have data and fail over, by name.
fn all(app: &AppRecord) -> impl Iterator<Item = (&str, &StandbyStatus)> {
    let used = app.volumes.iter().filter(|volume| volume.used);
    used.filter_map(|volume| Some((volume.name.as_str(), volume.standby.as_ref()?)))
}

/// A line for each standby.
pub(super) fn lines(app: &AppRecord) -> String {
    let mut lines = String::new();
    for (volume, standby) in all(app) {
        lines.push_str(&output::visible(&standby.line(volume)));
        lines.push('\n');
    }
    lines
}

/// One that is blocked needs the user, as with too few servers.
fn is_on_its_way(standby: &StandbyStatus) -> bool {
    !standby.ready && standby.state != "blocked"
}

/// The app's record once its standbys are ready, or as it is when that takes too long.
pub(super) async fn await_ready(
    client: &Client,
    target: &Target,
    mut app: AppRecord,
) -> Outcome<AppRecord> {
    let (begin, mut progress) = (edge::now(), Progress::new());
    while begin.elapsed() < WAIT_LIMIT {
        let Some((volume, _)) = all(&app).find(|(_, standby)| is_on_its_way(standby)) else {
            break;
        };
        progress.update(&format!("volume {volume}: waiting for its standby"));
        pause(begin).await;
        app = target.read(client).await?;
    }
    Ok(app)
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    #[test]
    fn only_a_standby_that_is_in_sync_is_called_ready() {
        let ready = json!({"nodeName": "n2", "state": "inSync", "ready": true, "lagMs": 4100, "message": ""});
        let missing =
            json!({"nodeName": "", "state": "missing", "ready": false, "message": "n2 is full"});
        let app = json!({"volumes": [
            {"name": "a", "used": true, "standby": ready},
            {"name": "b", "used": true, "standby": missing},
            {"name": "plain", "used": true},
        ]});
        assert_eq!(
            super::lines(&super::AppRecord::sample(app)),
            "volume a: standby ready on n2 (lag up to 5s)\nvolume b: standby not ready: n2 is full\n"
        );
    }
}
