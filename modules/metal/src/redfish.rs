//! The Redfish client: reads a system, resets it, and overrides its next boot.

use base64::{Engine, engine::general_purpose::STANDARD};
use palisade_provider::http::{Http, NOT_PINNED, Request, Response, text};
use serde_json::{Value, json};

use crate::{Action, Bmc};

const SYSTEMS: &str = "/redfish/v1/Systems";

/// Why a call failed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Reason {
    /// No response arrived, so a request may or may not have had its effect.
    Unreachable,
    /// The BMC responded that it cannot do this now.
    Busy,
    Credentials,
    Untrusted,
    Refused,
    WrongMachine,
    Timeout,
}

impl Reason {
    pub fn code(self) -> &'static str {
        match self {
            Self::Unreachable => "UNREACHABLE",
            Self::Busy => "BUSY",
            Self::Credentials => "CREDENTIALS_REJECTED",
            Self::Untrusted => "UNTRUSTED_CERTIFICATE",
            Self::Refused => "REFUSED",
            Self::WrongMachine => "WRONG_MACHINE",
            Self::Timeout => "POWER_TIMEOUT",
        }
    }

    pub fn is_temporary(self) -> bool {
        matches!(self, Self::Unreachable | Self::Busy)
    }

    pub fn because(self, message: impl Into<String>) -> Failure {
        Failure { reason: self, message: message.into() }
    }
}

#[derive(Clone, Debug)]
pub struct Failure {
    pub reason: Reason,
    pub message: String,
}

/// A `ComputerSystem` resource.
pub struct System {
    path: String,
    response: Response,
}

/// Makes a BMC's text safe to store and to print.
fn cleaned(text: &str, chars_max: usize) -> String {
    text.trim().chars().filter(|c| !c.is_control()).take(chars_max).collect()
}

impl System {
    pub fn field(&self, pointer: &str) -> String {
        cleaned(text(&self.response.body, pointer), 100)
    }

    /// Whether the action has nothing left to do.
    pub fn satisfies(&self, action: Action) -> bool {
        match action {
            Action::Read => true,
            Action::On => self.field("/PowerState") == "On",
            Action::Off | Action::Shutdown => self.field("/PowerState") == "Off",
            Action::NetworkBoot => {
                self.field("/Boot/BootSourceOverrideTarget") == "Pxe"
                    && self.field("/Boot/BootSourceOverrideEnabled") == "Once"
            }
        }
    }

    /// Whether the power state is changing.
    pub fn is_in_transition(&self) -> bool {
        self.field("/PowerState").starts_with("Powering")
    }
}

pub struct Client<'a> {
    pub http: &'a dyn Http,
    pub bmc: &'a Bmc,
    pub password: String,
}

impl Client<'_> {
    fn credentials(&self) -> String {
        STANDARD.encode(format!("{}:{}", self.bmc.username, self.password))
    }

    fn request(&self, method: &str, path: &str) -> Result<Request, Failure> {
        // Paths come from the BMC. One that does not start with a slash could change the host.
        if !path.starts_with('/') {
            return Err(Reason::Refused.because("the BMC returned a link that is not a path"));
        }
        let mut request = Request::new(method, format!("{}{path}", self.bmc.split_url().0))
            .header("authorization", format!("Basic {}", self.credentials()))
            .header("accept", "application/json")
            .header("odata-version", "4.0");
        request.ca_pem.clone_from(&self.bmc.ca_pem);
        request.pin = self.bmc.ca_pem.is_empty().then(|| self.bmc.pin());
        Ok(request)
    }

    async fn send(&self, request: Request) -> Result<Response, Failure> {
        self.http.send(request).await.map_err(|error| {
            let cause = error.message.rsplit(": ").next().unwrap_or_default();
            if let Some((_, found)) = error.message.rsplit_once(NOT_PINNED) {
                Reason::Untrusted.because(format!(
                    "the BMC's certificate is not trusted; if its fingerprint {found} is right, set it as bmc.fingerprint"
                ))
            } else if let Some((_, why)) = error.message.rsplit_once("invalid peer certificate: ") {
                let why = cleaned(why, 300);
                Reason::Untrusted.because(format!("the BMC's certificate is not valid: {why}"))
            } else {
                Reason::Unreachable.because(format!("cannot reach the BMC: {}", cleaned(cause, 300)))
            }
        })
    }

    fn accepted(&self, response: Response) -> Result<Response, Failure> {
        let (status, user) = (response.status, &self.bmc.username);
        let reason = match status {
            200..=299 => return Ok(response),
            401 => {
                return Err(Reason::Credentials.because(format!(
                    "the BMC rejected the password of user {user}; correct secret {} or bmc.username",
                    self.bmc.password.secret
                )));
            }
            408 | 409 | 412 | 429 | 500..=599 => Reason::Busy,
            _ => Reason::Refused,
        };
        let texts = ["/error/@Message.ExtendedInfo/0/Message", "/error/message"];
        let said = texts.iter().map(|at| text(&response.body, at)).find(|said| !said.is_empty());
        let said = said.unwrap_or("no message").replace(&self.credentials(), "***");
        let said = cleaned(&said.replace(&self.password, "***"), 300);
        Err(reason.because(format!("the BMC responded with status {status}: {said}")))
    }

    async fn get(&self, path: &str) -> Result<Response, Failure> {
        self.accepted(self.send(self.request("GET", path)?).await?)
    }

    async fn only_system(&self) -> Result<String, Failure> {
        let body = self.get(SYSTEMS).await?.body;
        let members = body["Members"].as_array().into_iter().flatten();
        let paths: Vec<&str> = members.map(|member| text(member, "/@odata.id")).collect();
        match paths[..] {
            [path] => Ok(path.trim_end_matches('/').to_owned()),
            [] => Err(Reason::Refused.because(format!("the BMC lists no system at {SYSTEMS}"))),
            _ => Err(Reason::Refused.because(format!(
                "the BMC manages {} systems; add the path of one to bmc.url: {}",
                paths.len(),
                cleaned(&paths.join(", "), 400)
            ))),
        }
    }

    pub async fn read(&self) -> Result<System, Failure> {
        let path = match self.bmc.split_url().1 {
            path if path.starts_with(SYSTEMS) => path.to_owned(),
            _ => self.only_system().await?,
        };
        Ok(System { response: self.get(&path).await?, path })
    }

    /// Sends an action's request. A power state changes some time after the response.
    pub async fn act(&self, system: &System, action: Action) -> Result<(), Failure> {
        let reset = match action {
            Action::Read => return Ok(()),
            Action::NetworkBoot => return self.boot_from_network(system).await,
            Action::On => "On",
            Action::Off => "ForceOff",
            Action::Shutdown => "GracefulShutdown",
        };
        let target = match text(&system.response.body, "/Actions/#ComputerSystem.Reset/target") {
            "" => format!("{}/Actions/ComputerSystem.Reset", system.path),
            target => target.to_owned(),
        };
        let request = self.request("POST", &target)?.json(&json!({ "ResetType": reset }));
        self.accepted(self.send(request).await?).map(drop)
    }

    /// Some controllers reset the boot mode if it is omitted, others refuse it, and some take the override only at
    /// their settings resource. So each form is tried until one is accepted.
    async fn boot_from_network(&self, system: &System) -> Result<(), Failure> {
        let plain = json!({"BootSourceOverrideTarget": "Pxe", "BootSourceOverrideEnabled": "Once"});
        let mut forms = vec![plain.clone()];
        let mode = system.field("/Boot/BootSourceOverrideMode");
        if !mode.is_empty() {
            forms.push(plain);
            forms[0]["BootSourceOverrideMode"] = mode.into();
        }
        let settings = text(&system.response.body, "/@Redfish.Settings/SettingsObject/@odata.id");
        match self.patch(&system.path, &system.response, &forms).await {
            Err(failure) if failure.reason == Reason::Refused && !settings.is_empty() => {
                self.patch(settings, &self.get(settings).await?, &forms).await
            }
            outcome => outcome,
        }
    }

    async fn patch(&self, path: &str, current: &Response, forms: &[Value]) -> Result<(), Failure> {
        let etag = current.headers.get("etag").map(String::as_str);
        let etag = etag.unwrap_or_else(|| text(&current.body, "/@odata.etag"));
        let mut outcome = Ok(());
        for boot in forms {
            let request = self.request("PATCH", path)?.json(&json!({ "Boot": boot }));
            let tagged = request.clone().header("if-match", etag);
            let mut response =
                self.send(if etag.is_empty() { request.clone() } else { tagged }).await?;
            if matches!(response.status, 412 | 428) {
                // The controller's own weak ETag does not match, or it has none and demands one.
                response = self.send(request.header("if-match", "*")).await?;
            }
            outcome = self.accepted(response).map(drop);
            if !outcome.as_ref().is_err_and(|failure| failure.reason == Reason::Refused) {
                break;
            }
        }
        outcome
    }
}
