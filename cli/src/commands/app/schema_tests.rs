//! The types that read the API's responses ask only for what the server's schemas have.

use palisade_test_support::OpenApi;
use serde::{Deserialize, de::DeserializeOwned};

use super::{
    responses::{AppRecord, Defaults, Identity, Instance, Job, Plan, Step, Workload},
    snapshots::record::AppSnapshots,
};
use crate::commands::responses::{
    JobState,
    document::{Document, Requirement},
    uploads::{Builders, Platforms, ReceivingApp, UploadRecord},
};

const NONE: [&str; 0] = [];

/// For a type that is read with `parse` or leniently, where null means the same as absent.
fn parsed<T: DeserializeOwned>(api: &OpenApi, schema: &str) -> Vec<String> {
    let mut lines = api.mismatches::<T>(schema);
    lines.retain(|line| !line.ends_with("can be null"));
    lines
}

#[test]
fn each_response_type_fits_its_schema() {
    let api = &OpenApi::read();
    assert_eq!(parsed::<AppRecord>(api, "AppRecord"), NONE);
    assert_eq!(parsed::<ReceivingApp>(api, "AppRecord"), NONE);
    assert_eq!(parsed::<AppSnapshots>(api, "AppSnapshots"), NONE);
    assert_eq!(parsed::<Defaults>(api, "AppDefaults"), NONE);
    assert_eq!(parsed::<Identity>(api, "WorkloadRecord"), NONE);
    assert_eq!(parsed::<Instance>(api, "InstanceRecord"), NONE);
    assert_eq!(parsed::<Job>(api, "JobRecord"), NONE);
    assert_eq!(parsed::<Platforms>(api, "Platforms"), NONE);
    assert_eq!(parsed::<Requirement>(api, "Requirement"), NONE);
    assert_eq!(parsed::<UploadRecord>(api, "UploadRecord"), NONE);
    assert_eq!(api.mismatches::<super::env::VariableValues>("AppVariableValues"), NONE);
    assert_eq!(api.mismatches::<super::leftovers::Leftovers>("AppLeftovers"), NONE);
    assert_eq!(api.mismatches::<Builders>("Builders"), NONE);
    assert_eq!(api.mismatches::<Step>("JobStepRecord"), NONE);

    // The request pipeline adds the harms to the response of any write.
    assert_eq!(parsed::<Plan>(api, "AppChangeResult"), ["/harms does not exist"]);
    // One type reads all tasks, and a main task has no name.
    assert_eq!(parsed::<Workload>(api, "WorkloadRecord"), ["/spec/task/name does not exist"]);
    let request =
        "/paths/~1api~1compute~1apps~1{app}/put/requestBody/content/application~1json/schema";
    assert_eq!(
        parsed::<Document>(api, request),
        ["/steps/*/spec/task/name does not exist", "/workloads/*/task/name does not exist"]
    );
}

#[test]
fn a_type_that_does_not_fit_is_noticed() {
    #[derive(Default, Deserialize)]
    #[serde(rename_all = "camelCase", default)]
    struct Wrong {
        copy_of: String,
        healthy: String,
        locked: bool,
        network: JobState,
    }

    let lines = OpenApi::read().mismatches::<Wrong>("AppRecord");
    for line in [
        "/copyOf can be null",
        "/healthy is no string",
        "/locked does not exist",
        "/network is never done",
    ] {
        assert!(lines.iter().any(|found| found == line), "{line} is not in {lines:?}");
    }
}
