//! Engines that the test machine cannot have: a socket answers some requests itself, and passes the others to a real one.

use std::{
    fs,
    path::PathBuf,
    sync::{Arc, Mutex, atomic::Ordering},
};

use futures::{
    FutureExt, StreamExt,
    channel::oneshot,
    future::{BoxFuture, try_join, try_join_all},
    stream,
};
use palisade_agent::driver::{Driver, Start};
use palisade_node_config::wire::PULL_ONLY;
use palisade_proto::agent::Mount;
use palisade_test_engine::{BUSYBOX, Engine, REGISTRY};
use tokio::{
    io::{AsyncBufReadExt, AsyncWriteExt, BufReader, copy_bidirectional},
    net::{UnixListener, UnixStream},
};

use super::{Node, kill, launch, output, run_of};
use crate::support::{spawn, until};

const OK: &[u8] = b"HTTP/1.1 200 OK\r\nContent-Type: application/json\r\nConnection: close\r\n\r\n";

/// The pieces of a response's body.
type Body = stream::BoxStream<'static, &'static str>;

/// The start of the first request on each connection.
#[derive(Clone, Default)]
struct Requests(Arc<Mutex<Vec<Vec<u8>>>>);

impl Requests {
    fn count(&self, request: &str) -> usize {
        self.0.lock().unwrap().iter().filter(|seen| seen.starts_with(request.as_bytes())).count()
    }
}

/// A node whose engine responds with `body()` to the requests that start with `request`.
fn node<'a>(
    engine: &'a Engine,
    id: &str,
    request: &'static str,
    body: impl Fn() -> Body + Send + Sync + 'static,
) -> Node<'a> {
    recording_node(engine, id, request, body).0
}

/// As [`node`], with the requests that its engine gets.
fn recording_node<'a>(
    engine: &'a Engine,
    id: &str,
    request: &'static str,
    body: impl Fn() -> Body + Send + Sync + 'static,
) -> (Node<'a>, Requests) {
    let node = Node::new(engine, id);
    let requests = Requests::default();
    let recorded = requests.clone();
    let socket = node.context.dir.with_file_name("socket");
    let (listener, real) = (UnixListener::bind(&socket).unwrap(), engine.socket());
    let body = Arc::new(body);
    let serve = move |client: UnixStream, real: PathBuf| -> BoxFuture<'static, Option<()>> {
        let body = body.clone();
        let recorded = recorded.clone();
        Box::pin(async move {
            let mut client = BufReader::new(client);
            let head = client.fill_buf().await.ok()?;
            recorded.0.lock().unwrap().push(head.to_vec());
            if !head.starts_with(request.as_bytes()) {
                let mut real = UnixStream::connect(real).await.ok()?;
                return copy_bidirectional(&mut client, &mut real).await.ok().map(drop);
            }
            let mut pieces = body();
            client.write_all(OK).await.ok()?;
            while let Some(piece) = pieces.next().await {
                client.write_all(piece.as_bytes()).await.ok()?;
            }
            Some(())
        })
    };
    spawn(async move {
        while let Ok((client, _)) = listener.accept().await {
            spawn(serve(client, real.clone()).map(drop));
        }
    });
    (node.with("socket", socket.to_str().unwrap()), requests)
}

/// A run that ends once it has its image.
fn pull_of(id: &str) -> Start {
    let mut start = run_of(id, BUSYBOX, "true");
    PULL_ONLY.clone_into(&mut start.spec.driver);
    start
}

#[tokio::test]
async fn simultaneous_starts_of_one_spec_inspect_their_image_once() {
    let Some(engine) = palisade_test_engine::docker() else { return };
    let image = || stream::iter([r#"{"Id": "sha256:00", "Os": "linux"}"#]).boxed();
    let (node, requests) = recording_node(&engine, "inspects", "GET /images/", image);
    let driver = node.open().await;

    try_join_all(["a", "b", "c"].map(|id| driver.start(pull_of(id)))).await.unwrap();
    assert_eq!(requests.count("GET /images/"), 1);

    driver.start(pull_of("later")).await.unwrap();
    assert_eq!(requests.count("GET /images/"), 2, "the tag may have moved");

    let of_next_spec = async {
        driver.follow(&[]);
        driver.start(pull_of("new")).await
    };
    try_join(driver.start(pull_of("old")), of_next_spec).await.unwrap();
    assert_eq!(requests.count("GET /images/"), 4, "the tag may have moved before that spec");
}

#[tokio::test]
async fn the_network_is_created_while_the_image_is_inspected() {
    let Some(engine) = palisade_test_engine::docker() else { return };
    let never = || stream::pending().boxed();
    let (node, requests) = recording_node(&engine, "overlaps", "GET /images/", never);
    let driver = node.open().await;
    let connected = requests.count("GET /version");

    let mut start = run_of("overlaps", BUSYBOX, "true");
    crate::companions::set(&mut start.spec, &serde_json::json!({"clusterNetwork": true}));
    let attachment = r#"{"address": "10.210.9.2", "subnet": "10.210.9.0/24", "mtu": 1420}"#;
    start.spec.labels.insert("palisade.attachment".into(), attachment.into());
    let starting = spawn(driver.start(start).map(drop));

    let name = "palbr0ad20900";
    let exists = async || engine.run(&["network", "ls"]).contains(name).then_some(());
    until("the network", exists).await;
    assert_eq!(requests.count("GET /version"), connected);
    starting.abort();
    engine.run(&["network", "rm", name]);
}

#[tokio::test]
async fn an_engine_that_is_slow_to_describe_itself_is_awaited() {
    let Some(engine) = palisade_test_engine::docker() else { return };
    let (release, released) = oneshot::channel::<()>();
    // Only the first request ever gets its response.
    let released = std::sync::Mutex::new(Some(released));
    let node = node(&engine, "slow", "GET /info", move || match released.lock().unwrap().take() {
        Some(released) => released.map(|_| "{}").into_stream().boxed(),
        None => stream::pending().boxed(),
    });
    let driver = node.open_without_waiting().await;
    assert!(!driver.is_available());
    drop(release);
    until("the engine", async || driver.is_available().then_some(())).await;
}

#[tokio::test]
async fn a_pull_that_repeats_its_progress_has_stalled() {
    let Some(engine) = palisade_test_engine::docker() else { return };
    let line = "{\"id\":\"a\",\"status\":\"Downloading\",\"progressDetail\":{\"current\":1,\"total\":2}}\r\n";
    let node =
        node(&engine, "repeats", "POST /images/create", move || stream::repeat(line).boxed());
    let node = node.with("pullStallSeconds", 1);
    let start = run_of("repeats", &format!("{REGISTRY}/repeats:1"), "true");
    assert_eq!(launch(&node.open().await, &start).await.unwrap_err().code, "IMAGE_PULL_STALLED");
}

#[tokio::test]
async fn a_limited_pull_is_explained_and_repeated_only_for_a_new_version() {
    let Some(engine) = palisade_test_engine::docker() else { return };
    // The words of the classic image store, and of containerd's.
    let lines = [
        r#"{"errorDetail": {"message": "toomanyrequests: slow down"}}"#,
        r#"{"errorDetail": {"message": "error from registry: You have reached your pull rate limit."}}"#,
    ];
    let pulls = Arc::new(std::sync::atomic::AtomicUsize::new(0));
    let counted = pulls.clone();
    let node = node(&engine, "limited", "POST /images/create", move || {
        let line = lines[counted.fetch_add(1, Ordering::Relaxed) % lines.len()];
        stream::iter([line, "\r\n"]).boxed()
    });
    let driver = node.open().await;

    let mut start = run_of("limited", &format!("{REGISTRY}/limited:1"), "true");
    for (version, expected) in [(1, 1), (1, 1), (2, 2)] {
        start.spec.spec_version = version;
        let problem = launch(&driver, &start).await.unwrap_err();
        assert_eq!(problem.code, "IMAGE_PULL_RATE_LIMITED", "{problem}");
        assert!(problem.message.contains("docker login"), "{problem}");
        assert_eq!(pulls.load(Ordering::Relaxed), expected);
    }
}

#[tokio::test]
async fn an_image_that_the_engine_does_not_describe_keeps_its_entrypoint() {
    let Some(engine) = palisade_test_engine::docker() else { return };
    let name = "127.0.0.1:5000/undescribed:1";
    let image = palisade_test_engine::Image::busybox().change(r#"ENTRYPOINT ["echo", "entry"]"#);
    engine.import(name, &image);
    let empty = r#"{"Id": "127.0.0.1:5000/undescribed:1", "Os": "", "Config": {}}"#;
    let node = node(&engine, "undescribed", "GET /images/", move || stream::iter([empty]).boxed());

    let mut start = run_of("undescribed", name, "");
    start.spec.command = vec!["true".to_owned()];
    super::container(&mut start).entrypoint_len = 0;
    assert_eq!(super::finish(&node.open().await, &start).await, "entry true\n");
    assert!(!engine.run(&["ps", "-a"]).contains("palisade-inspect-undescribed"));
}

/// The real engine has no such plugin, and creates an ordinary volume of that name.
async fn a_plugins_volume_is_mounted_and_never_deleted(engine: &Engine) {
    let found = || stream::iter([r#"{"Driver": "cloud:latest"}"#]).boxed();
    let node = node(engine, "plugin", "GET /volumes/shop_media", found);
    let node = node.with("allowRemoteVolumes", vec!["cloud", "other"]);
    let driver = node.open().await;
    let start_with = |plugin: &str| {
        let mut start = run_of("plugin", BUSYBOX, "grep -c ' /media ' /proc/mounts");
        let mount = serde_json::json!({"remote": {"driver": plugin, "name": "shop_media"}});
        crate::companions::set(&mut start.spec, &serde_json::json!({"mounts": {"/media": mount}}));
        start
    };

    assert_eq!(launch(&driver, &start_with("other")).await.unwrap_err().code, "VOLUME_NAME_TAKEN");
    assert_eq!(super::finish(&driver, &start_with("cloud")).await, "1\n");

    driver.remove("plugin").await.unwrap();
    node.sweep_down_to(&driver, 0).await;
    assert!(engine.run(&["volume", "ls", "-q"]).contains("shop_media"), "DOCKER-4");
    engine.run(&["volume", "rm", "shop_media"]);
}

#[tokio::test]
async fn docker_keeps_a_remote_volume() {
    let Some(engine) = palisade_test_engine::docker() else { return };
    a_plugins_volume_is_mounted_and_never_deleted(&engine).await;
}

#[tokio::test]
async fn podman_keeps_a_remote_volume() {
    let Some(engine) = palisade_test_engine::podman() else { return };
    a_plugins_volume_is_mounted_and_never_deleted(&engine).await;
}

/// Without SELinux an engine takes the request for a label, and does nothing for it.
async fn labels(engine: &Engine) -> Vec<String> {
    let info = || stream::iter([r#"{"SecurityOptions": ["name=selinux"]}"#]).boxed();
    let node = node(engine, "selinux", "GET /info", info);
    let driver = node.open().await;
    let text = "echo a >/data/new; echo $(cat /conf; touch /conf /secret/new /host/new 2>&1 | wc -l); exec sleep 600";
    let mut start = run_of("selinux", BUSYBOX, text);
    start.spec.files.insert("conf".into(), b"text\n".to_vec());
    for (name, volume, generated) in
        [("data", "v", false), ("secret", "", true), ("host", "", false)]
    {
        let dir = node.context.dir.with_file_name(name);
        fs::create_dir(&dir).unwrap();
        start.spec.mounts.push(Mount {
            host_path: dir.display().to_string(),
            path: format!("/{name}"),
            volume: volume.into(),
            read_only: volume.is_empty(),
            generated,
            ..Mount::default()
        });
    }
    launch(&driver, &start).await.unwrap();
    until("the files", async || (output(&driver, "selinux") == "text 3\n").then_some(())).await;
    assert!(node.context.dir.with_file_name("data").join("new").exists());
    let modes = "{{range .Mounts}}{{.Destination}}={{.Mode}} {{end}}";
    let modes = engine.run(&["inspect", "-f", modes, "palisade-selinux-selinux"]);
    let label = |mount: &str| mount.replace("ro,", "").replace("rw,", "");
    let mut labels: Vec<String> = modes.split(' ').map(label).collect();
    labels.sort();
    kill(&driver, "selinux").await;
    labels
}

#[tokio::test]
async fn docker_with_selinux_labels_volumes_and_files_but_no_host_path() {
    let Some(engine) = palisade_test_engine::docker() else { return };
    assert_eq!(labels(&engine).await, ["/conf=Z", "/data=z", "/host=", "/secret=Z"]);
}

#[tokio::test]
async fn podman_takes_the_same_request_for_labels() {
    let Some(engine) = palisade_test_engine::podman() else { return };
    // It does not show the labels of a container that has started.
    assert_eq!(labels(&engine).await.len(), 4);
}
