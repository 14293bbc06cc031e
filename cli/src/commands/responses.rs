//! Reads responses into the modules' types.

pub(super) mod document;
pub(super) mod lenient;

use palisade_client::{Client, Record, Request, typed};
pub(super) use palisade_workloads::api::VolumeStatus as Volume;
use palisade_workloads::api::{
    self, ChangeResponse, InstanceResponse, ListInstances, OneWorkload, WorkloadResponse,
};
use serde::de::DeserializeOwned;
use serde_json::Value;

use crate::{
    output::{self, Failure, Outcome},
    session::Whose,
};

pub(super) type Instance = Record<InstanceResponse>;
pub(super) type Workload = Record<WorkloadResponse>;

/// One workload's record.
pub(super) async fn workload(client: &Client, name: &str, whose: &Whose) -> Outcome<Workload> {
    let request = OneWorkload { workload: name.to_owned(), tenant: whose.tenant.clone() };
    Ok(client.fetch(api::GET_WORKLOAD, &request).await?)
}

/// One instance's record.
pub(super) async fn instance(client: &Client, name: &str, whose: &Whose) -> Outcome<Instance> {
    let request = api::OneInstance { instance: name.to_owned(), tenant: whose.tenant.clone() };
    Ok(client.fetch(api::GET_INSTANCE, &request).await?)
}

/// The instances of a workload, sorted by name.
pub(super) async fn instances(
    client: &Client,
    name: &str,
    whose: &Whose,
) -> Outcome<Vec<Instance>> {
    let request =
        ListInstances { workload: Some(name.to_owned()), tenant: whose.tenant.clone(), node: None };
    Ok(by_name(client.records(Request::new(api::LIST_INSTANCES, &request)?).await?))
}

/// As [`output::by_name`].
pub(super) fn by_name(mut instances: Vec<Instance>) -> Vec<Instance> {
    instances.sort_by(|one, other| output::numbered(&one.name).cmp(&output::numbered(&other.name)));
    instances
}

/// Reads the response of any method that changes a workload.
pub(super) fn workload_change(body: Value) -> Outcome<Record<ChangeResponse>> {
    Ok(typed::read(api::APPLY_WORKLOAD, body)?)
}

/// Reads a response into its type. It ignores unknown fields, which a newer replica may send.
pub(super) fn decode<T: DeserializeOwned>(response: &Value) -> Outcome<T> {
    palisade_state::json::from_newer_value(response)
        .map_err(|error| Failure::caused("cannot read the replica's response", &error))
}

/// As [`decode`], but null means the same as absent.
pub(super) fn parse<T: DeserializeOwned + Default>(response: &Value) -> Outcome<T> {
    if response.is_null() {
        return Ok(T::default());
    }
    let mut response = response.clone();
    remove_nulls(&mut response);
    decode(&response)
}

/// As [`parse`], for each record of a list.
pub(super) fn parse_all<T: DeserializeOwned + Default>(records: &[Value]) -> Outcome<Vec<T>> {
    records.iter().map(parse::<T>).collect()
}

fn remove_nulls(value: &mut Value) {
    match value {
        Value::Object(fields) => {
            fields.retain(|_, field| !field.is_null());
            fields.values_mut().for_each(remove_nulls);
        }
        Value::Array(list) => list.iter_mut().for_each(remove_nulls),
        _ => {}
    }
}
