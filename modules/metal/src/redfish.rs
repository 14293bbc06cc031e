//! The Redfish client: reads a system, resets it, and overrides its next boot.

use base64::{Engine, engine::general_purpose::STANDARD};
use palisade_provider::http::{Http, NOT_PINNED, Request, Response, text};
use serde_json::{Value, json};

use crate::{Action, Bmc};

const SYSTEMS: &str = "/redfish/v1/Systems";
const REDIRECTS_MAX: usize = 3;
/// The ends of the `MessageId`s with which controllers refuse a request that they take a little later.
const NOT_READY: [&str; 5] = [
    "InvalidOperationForSystemState",
    "UnableToModifyDuringSystemPOST",
    "SYS518",
    "ResourceInUse",
    "ServiceTemporarilyUnavailable",
];

/// Why a call failed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Reason {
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
    pub(crate) fn code(self) -> &'static str {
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

    pub(crate) fn is_temporary(self) -> bool {
        matches!(self, Self::Unreachable | Self::Busy)
    }

    pub(crate) fn because(self, message: impl Into<String>) -> Failure {
        Failure { reason: self, message: message.into() }
    }
}

#[derive(Clone, Debug)]
pub(crate) struct Failure {
    pub reason: Reason,
    pub message: String,
}

/// A `ComputerSystem` resource.
pub(crate) struct System {
    path: String,
    response: Response,
}

/// Makes a BMC's text safe to store and to print.
fn cleaned(text: &str, chars_max: usize) -> String {
    text.trim().chars().filter(|c| !c.is_control()).take(chars_max).collect()
}

/// The path of a redirect's target, if it has this scheme, host and port.
fn path_within<'a>(origin: &str, location: &'a str) -> Option<&'a str> {
    if location.starts_with('/') {
        return (!location.starts_with("//")).then_some(location);
    }
    let host_at = location.find("://")? + 3;
    let (other, path) = location.split_at(host_at + location[host_at..].find('/')?);
    let normal = |origin: &str| {
        let origin = origin.to_ascii_lowercase();
        let port = if origin.starts_with("https:") { ":443" } else { ":80" };
        origin.strip_suffix(port).unwrap_or(&origin).to_owned()
    };
    (normal(other) == normal(origin)).then_some(path)
}

/// The `MessageId` and the text of each message in an error. Either can be empty.
fn messages(body: &Value) -> Vec<(&str, &str)> {
    let details = body["error"]["@Message.ExtendedInfo"].as_array().into_iter().flatten();
    let mut all: Vec<_> = details
        .map(|one| {
            // HPE iLO 4 has the second spelling.
            let id = one["MessageId"].as_str().unwrap_or(text(one, "/MessageID"));
            (id, text(one, "/Message"))
        })
        .filter(|message| *message != ("", ""))
        .collect();
    if all.is_empty() {
        all.push((text(body, "/error/code"), text(body, "/error/message")));
    }
    all
}

impl System {
    pub(crate) fn field(&self, pointer: &str) -> String {
        cleaned(text(&self.response.body, pointer), 100)
    }

    /// Whether the action has nothing left to do.
    pub(crate) fn satisfies(&self, action: Action) -> bool {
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

    /// The reset types that carry out a power action, best first. The power button toggles, so it needs a known state.
    fn reset_types(&self, action: Action) -> &'static [&'static str] {
        match (action, self.field("/PowerState").as_str()) {
            (Action::On, "Off") => &["On", "ForceOn", "PushPowerButton"],
            (Action::On, _) => &["On", "ForceOn"],
            (Action::Shutdown, "On") => &["GracefulShutdown", "PushPowerButton"],
            (Action::Shutdown, _) => &["GracefulShutdown"],
            (Action::Off, _) => &["ForceOff"],
            (Action::Read | Action::NetworkBoot, _) => &[],
        }
    }

    /// Whether the power state is changing.
    pub(crate) fn is_in_transition(&self) -> bool {
        self.field("/PowerState").starts_with("Powering")
    }
}

pub(crate) struct Client<'a> {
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

    /// Follows redirects with the same method and body. The password goes to no other scheme, host or port.
    async fn send(&self, mut request: Request) -> Result<Response, Failure> {
        let origin = self.bmc.split_url().0;
        for _ in 0..=REDIRECTS_MAX {
            let response = self.send_once(request.clone()).await?;
            let is_redirect = matches!(response.status, 301 | 302 | 307 | 308)
                || response.status == 303 && request.method == "GET";
            let Some(location) = response.headers.get("location").filter(|_| is_redirect) else {
                return Ok(response);
            };
            let path = path_within(origin, location).ok_or_else(|| {
                Reason::Refused.because(format!(
                    "the BMC redirects to {}, which is not below {origin}; if that address is right, set it as bmc.url",
                    self.quoted(location)
                ))
            })?;
            request.url = format!("{origin}{path}");
        }
        Err(Reason::Refused.because(format!("the BMC redirects more than {REDIRECTS_MAX} times")))
    }

    /// A BMC's text without the password.
    fn quoted(&self, said: &str) -> String {
        cleaned(&said.replace(&self.credentials(), "***").replace(&self.password, "***"), 300)
    }

    async fn send_once(&self, request: Request) -> Result<Response, Failure> {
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
        if response.is_success() {
            return Ok(response);
        }
        let messages = messages(&response.body);
        let is_not_ready = |id: &str| NOT_READY.iter().any(|end| id.ends_with(end));
        let reason = match status {
            401 => {
                return Err(Reason::Credentials.because(format!(
                    "the BMC rejected the password of user {user}; correct secret {} or bmc.username",
                    self.bmc.password.secret
                )));
            }
            408 | 409 | 412 | 429 | 500..=599 => Reason::Busy,
            _ if messages.iter().any(|(id, _)| is_not_ready(id)) => Reason::Busy,
            _ => Reason::Refused,
        };
        let line = |message: &(&str, &str)| match *message {
            ("", "") => "no message".to_owned(),
            ("", only) | (only, "") => only.to_owned(),
            (id, said) => format!("{id}: {said}"),
        };
        let said = self.quoted(&messages.iter().map(line).collect::<Vec<_>>().join("; "));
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

    pub(crate) async fn read(&self) -> Result<System, Failure> {
        let path = match self.bmc.split_url().1 {
            path if path.starts_with(SYSTEMS) => path.to_owned(),
            _ => self.only_system().await?,
        };
        Ok(System { response: self.get(&path).await?, path })
    }

    /// The reset types that the BMC lists, in the action or in its `ActionInfo`. Empty if it lists none.
    async fn listed_resets(&self, reset: &Value) -> Result<Vec<String>, Failure> {
        let names = |list: &Value| -> Vec<String> {
            let all = list.as_array().into_iter().flatten();
            all.filter_map(Value::as_str).map(str::to_owned).collect()
        };
        let listed = names(&reset["ResetType@Redfish.AllowableValues"]);
        let path = text(reset, "/@Redfish.ActionInfo");
        if !listed.is_empty() || path.is_empty() {
            return Ok(listed);
        }
        let info = match self.get(path).await {
            // Some controllers link to a resource that they do not have.
            Err(failure) if failure.reason == Reason::Refused => return Ok(listed),
            response => response?.body,
        };
        let mut parameters = info["Parameters"].as_array().into_iter().flatten();
        let found = parameters.find(|one| one["Name"] == "ResetType");
        Ok(found.map_or(listed, |one| names(&one["AllowableValues"])))
    }

    /// Sends an action's request. A power state changes some time after the response.
    pub(crate) async fn act(&self, system: &System, action: Action) -> Result<(), Failure> {
        let wanted = match action {
            Action::Read => return Ok(()),
            Action::NetworkBoot => return self.boot_from_network(system).await,
            power => system.reset_types(power),
        };
        let offered = &system.response.body["Actions"]["#ComputerSystem.Reset"];
        let listed = self.listed_resets(offered).await?;
        let is_listed = |kind: &&&str| listed.is_empty() || listed.iter().any(|one| one == **kind);
        let reset = wanted.iter().find(is_listed).ok_or_else(|| {
            let (doing, listed) = (action.doing(), self.quoted(&listed.join(", ")));
            Reason::Refused
                .because(format!("the BMC has no reset type for {doing}; it lists {listed}"))
        })?;
        let target = match text(offered, "/target") {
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
