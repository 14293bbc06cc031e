//! The methods that clients call with their types.

use palisade_contract::{Endpoint, Nothing, Verb};

pub use crate::{
    flows::{
        BeginDeviceSignin, BeginSignin, DeviceSignin, EndSession, FinishSignin, JwtSignin,
        PollSignin, SessionEnd, SigninAddress, SigninChoice, SigninChoices, SigninProgress,
    },
    providers::Kind,
    session::SigninSession,
};

/// Lists the ways to sign in.
pub static GET_CHOICES: Endpoint<Nothing, SigninChoices> =
    Endpoint::new("signin.choices", Verb::Get, "/signin");

/// Begins a sign-in with a browser.
pub static BEGIN: Endpoint<BeginSignin, SigninAddress> =
    Endpoint::new("signin.begin", Verb::Post, "/signin/begin");

/// Exchanges the code that the browser returned for a session.
pub static FINISH: Endpoint<FinishSignin, SigninSession> =
    Endpoint::new("signin.finish", Verb::Post, "/signin/finish");

/// Begins a sign-in with a browser on another device.
pub static BEGIN_ON_DEVICE: Endpoint<BeginDeviceSignin, DeviceSignin> =
    Endpoint::new("signin.device", Verb::Post, "/signin/device");

/// Gets a session once the person has signed in on another device.
pub static POLL: Endpoint<PollSignin, SigninProgress> =
    Endpoint::new("signin.poll", Verb::Post, "/signin/poll");

/// Exchanges a CI job's ID token for a session.
pub static EXCHANGE_JWT: Endpoint<JwtSignin, SigninSession> =
    Endpoint::new("signin.jwt", Verb::Post, "/signin/jwt");

/// Ends a session.
pub static LOG_OUT: Endpoint<EndSession, SessionEnd> =
    Endpoint::new("signin.logout", Verb::Post, "/signin/logout");
