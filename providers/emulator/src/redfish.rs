//! A Redfish BMC with one system, `/redfish/v1/Systems/1`.

use base64::{Engine, engine::general_purpose::STANDARD};
use palisade_provider::http::{Response, text};
use serde_json::{Value, json};

use crate::{Api, Incoming, TOKEN};

/// The user whose password is [`TOKEN`].
pub const USER: &str = "admin";
const SYSTEM: &str = "/redfish/v1/Systems/1";

/// The BMC and its machine.
#[derive(Default)]
pub struct Redfish {
    /// The machine's UUID.
    pub uuid: String,
    /// Whether it is powered on.
    pub is_on: bool,
    /// Whether its next start is from the network.
    pub boots_from_network: bool,
    /// Whether its operating system ignores a request to shut down.
    pub ignores_shutdown: bool,
    /// Whether it takes a boot override only at its settings resource, and without a boot mode.
    pub has_settings_resource: bool,
    /// The requests that it accepted: reset types, and `Pxe`.
    pub accepted: Vec<String>,
    delay_ms: u64,
    /// When the power state changes, and to what.
    change: Option<(u64, bool)>,
}

fn error(status: u16, message: &str) -> Response {
    Response::new(status, json!({"error": {"@Message.ExtendedInfo": [{"Message": message}]}}))
}

impl Redfish {
    /// A machine that is on, and whose power state follows a request after so many milliseconds.
    #[must_use]
    pub fn new(uuid: &str, delay_ms: u64) -> Self {
        Self { uuid: uuid.to_owned(), is_on: true, delay_ms, ..Self::default() }
    }

    fn system(&self) -> Value {
        let (target, enabled) =
            if self.boots_from_network { ("Pxe", "Once") } else { ("None", "Disabled") };
        json!({
            "UUID": self.uuid,
            "Manufacturer": "Emulated",
            "Model": "Server",
            "PowerState": if self.is_on { "On" } else { "Off" },
            "Boot": {
                "BootSourceOverrideTarget": target,
                "BootSourceOverrideEnabled": enabled,
                "BootSourceOverrideMode": "UEFI",
            },
            "Actions": {"#ComputerSystem.Reset": {"target": format!("{SYSTEM}/Actions/ComputerSystem.Reset")}},
            "@Redfish.Settings": {"SettingsObject": {"@odata.id": format!("{SYSTEM}/Settings")}},
        })
    }

    fn accept(&mut self, what: &str) -> Response {
        self.accepted.push(what.to_owned());
        Response::new(204, Value::Null)
    }

    fn reset(&mut self, request: &Incoming) -> Response {
        let kind = text(&request.json, "/ResetType");
        match kind {
            "GracefulShutdown" if self.ignores_shutdown => {}
            "On" | "ForceOff" | "GracefulShutdown" => {
                self.change = Some((request.now_ms + self.delay_ms, kind == "On"));
            }
            _ => return error(400, "unknown ResetType"),
        }
        self.accept(kind)
    }

    fn override_boot(&mut self, boot: &Value, at_settings: bool) -> Response {
        let has_mode = boot["BootSourceOverrideMode"] == "UEFI";
        if at_settings != self.has_settings_resource || has_mode == at_settings {
            return error(400, "the property is read-only");
        }
        if boot["BootSourceOverrideTarget"] != "Pxe" || boot["BootSourceOverrideEnabled"] != "Once"
        {
            return error(400, "unsupported boot override");
        }
        self.boots_from_network = true;
        self.accept("Pxe")
    }
}

impl Api for Redfish {
    fn advance(&mut self, now_ms: u64) {
        if let Some((_, is_on)) = self.change.take_if(|change| change.0 <= now_ms) {
            self.is_on = is_on;
            self.boots_from_network &= !is_on;
        }
    }

    fn handle(&mut self, request: &Incoming) -> Response {
        if request.authorization != format!("Basic {}", STANDARD.encode(format!("{USER}:{TOKEN}")))
        {
            return error(401, "invalid credentials");
        }
        let segments = request.segments();
        let Some(path) = segments.strip_prefix(&["redfish", "v1", "Systems"]) else {
            return error(404, "no such resource");
        };
        match (request.method.as_str(), path) {
            ("GET", []) => Response::new(200, json!({"Members": [{"@odata.id": SYSTEM}]})),
            ("GET", ["1"] | ["1", "Settings"]) => Response::new(200, self.system()),
            ("POST", ["1", "Actions", "ComputerSystem.Reset"]) => self.reset(request),
            ("PATCH", ["1"]) => self.override_boot(&request.json["Boot"], false),
            ("PATCH", ["1", "Settings"]) => self.override_boot(&request.json["Boot"], true),
            _ => error(404, "no such resource"),
        }
    }

    fn rented(&self) -> usize {
        0
    }
}
