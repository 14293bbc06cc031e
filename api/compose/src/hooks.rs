//! `post_start` and `pre_stop`, which run in a service's container, and `pre_start`, which becomes its init tasks.

use serde_json::{Value, json};

use crate::{
    app::push,
    command, environment, extension, marks,
    node::Node,
    service::{self, Context, Kind, Service},
};

const INIT_MAX: usize = 8;
const KEYS: &str = "command user privileged working_dir environment";

/// The service's task must be complete, because init tasks inherit from it.
pub(crate) fn convert(service: &mut Service, context: &Context) {
    for (key, field) in [("post_start", "postStart"), ("pre_stop", "preStop")] {
        for hook in service.node.child(key).items() {
            push(&mut service.spec["task"]["container"][field], in_container(&hook, context));
        }
    }
    if service.has_setting("preStop") {
        service.node.child("pre_stop").warn(
            "gets half of `stop_grace_period`, 5s by default; the service stops even if a hook fails",
        );
    }

    // Compose's `run` skips them too.
    if context.one_off != Some(service.key) {
        add_init_tasks(service, context);
    }
}

/// The fields that all hooks have under the same names: the user, the directory and the variables.
fn common_fields(hook: &Node, context: &Context) -> Value {
    let mut fields = json!({});
    service::user_and_directory(hook, &mut fields);

    let mut task = json!({});
    environment::convert(hook, context.variables, &mut task);
    if let Some(env) = task.get("env") {
        fields["env"] = env.clone();
    }
    fields
}

fn is_privileged(hook: &Node) -> bool {
    let privileged = hook.child("privileged");
    let is_on = privileged.flag() == Some(true);
    if is_on {
        privileged.warn(crate::container::needs_option("allowPrivileged"));
    }
    is_on
}

fn in_container(hook: &Node, context: &Context) -> Value {
    hook.keys(KEYS, &[], &[]);
    let words = command::words(&hook.child("command"), false).unwrap_or_default();
    if words.first().is_none_or(String::is_empty) {
        hook.child("command").refuse("must name a program");
    }

    let mut converted = common_fields(hook, context);
    marks::take(&mut converted, "", &mut Vec::new());
    converted["command"] = json!(words);
    if is_privileged(hook) {
        converted["privileged"] = json!(true);
    }
    converted
}

fn add_init_tasks(service: &mut Service, context: &Context) {
    let list = service.node.child("pre_start");
    let hooks = list.items();
    if hooks.is_empty() {
        return;
    } else if hooks.len() > INIT_MAX {
        return list.refuse(format!("has {} hooks; the limit is {INIT_MAX}", hooks.len()));
    } else if service.kind == Kind::Schedule {
        return list
            .refuse("cannot be used with a schedule; run it as part of the service's command");
    } else if service.node.child(extension::KEY).has("init") {
        return list.refuse("cannot be used with `x-palisade.init`; list all tasks in one of them");
    }

    let has_many = service.has_replicas() || service.spec["mode"] == "perNode";
    for (position, hook) in hooks.iter().enumerate() {
        hook.keys(&format!("{KEYS} image per_replica"), &[], &[]);
        if hook.child("per_replica").flag() != Some(true) && has_many {
            hook.refuse(
                "would run before each replica; set `per_replica: true`, or make it a service \
                 that this one depends on with `service_completed_successfully`",
            );
        }
        if let Err(why) = context.output.add_value(&service.spec["task"]) {
            return hook.refuse(why);
        }
        let mut task = init_task(hook, &service.spec["task"], context);
        task["name"] = json!(format!("pre-start-{}", position + 1));
        push(&mut service.spec["init"], task);
    }
}

/// A container of its own, with the variables, files and mounts of the main task.
fn init_task(hook: &Node, main: &Value, context: &Context) -> Value {
    let mut task = common_fields(hook, context);
    for (name, value) in main["env"].as_object().into_iter().flatten() {
        if task["env"][name].is_null() {
            task["env"][name] = value.clone();
        }
    }
    for field in ["files", "fileVolumes", "mounts"] {
        if let Some(value) = main.get(field) {
            task[field] = value.clone();
        }
    }

    if let Some(words) = command::words(&hook.child("command"), false) {
        task["args"] = json!(words);
    }
    task["container"]["portVariables"] = json!(false);
    if is_privileged(hook) {
        task["container"]["privileged"] = json!(true);
    }

    if let Some(image) = hook.child("image").text().filter(|image| main["image"] != *image) {
        task["image"] = json!(image);
        leave_volumes_unfilled(hook, &mut task);
    } else if main["user"].is_string() && !hook.has("user") {
        hook.warn("runs as the service's user; to run it as another, give it a `user`");
    }
    task
}

/// A new volume must not get the files of the hook's image.
fn leave_volumes_unfilled(hook: &Node, task: &mut Value) {
    let mounts = task.get_mut("mounts").and_then(Value::as_array_mut);
    for mount in mounts.into_iter().flatten().filter_map(Value::as_object_mut) {
        if mount.remove("fromImage").is_some() {
            hook.warn(
                "has its own image, so a new volume that it writes to is not filled from the service's image",
            );
        }
    }
}
