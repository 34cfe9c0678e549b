//! Kubernetes' own API server, scheduler and controllers. There is no container runtime, so `Kubelet` runs pods as processes.

use crate::rig::*;
use k8s_openapi::api::core::v1::{Container, Pod, Secret};
use kube::api::{DeleteParams, Patch};
use kube::{Api, ResourceExt};
use std::collections::HashMap;
use std::path::PathBuf;
use std::sync::mpsc::{self, RecvTimeoutError};
use std::time::Duration;

/// A pod's annotation by which a test says when the pod's readiness has last changed.
pub const READINESS_SINCE: &str = "readiness-since";

pub struct ControlPlane {
    processes: Vec<Process>,
    pub net: Network,
    pub files: Files,
}

impl ControlPlane {
    pub fn new() -> Self {
        let mut plane = Self { processes: Vec::new(), net: Network::new(), files: Files::new() };
        let (ip, dir, token) =
            (format!("{}.100", plane.net.0), plane.files.path(""), fastrand::u128(..).to_string());
        sh(&format!(
            "openssl ecparam -name prime256v1 -genkey -noout -out {dir}key; echo {token},admin,1,system:masters >{dir}tokens"
        ));
        let (clients, peers) = (format!("http://{ip}:23790"), format!("http://{ip}:23800"));
        plane.start("etcd", &format!(
            "--data-dir={dir}etcd --listen-client-urls={clients} --advertise-client-urls={clients} --listen-peer-urls={peers} \
             --initial-advertise-peer-urls={peers} --initial-cluster=default={peers}"
        ));
        plane.start("kube-apiserver", &format!(
            "--etcd-servers={clients} --bind-address={ip} --advertise-address={ip} --endpoint-reconciler-type=none --cert-dir={dir} \
             --token-auth-file={dir}tokens --authorization-mode=RBAC --service-account-issuer=test --service-account-key-file={dir}key \
             --service-account-signing-key-file={dir}key --watch-cache=false \
             --allow-privileged --disable-admission-plugins=TaintNodesByCondition"
        ));
        let common = format!(
            "--kubeconfig={} --secure-port=0 --leader-elect=false",
            plane.kubeconfig("admin", &token)
        );
        until(|| plane.run("kubectl", "get --raw=/readyz").is_ok());
        plane.start("kube-scheduler", &common);
        plane.start(
            "kube-controller-manager",
            &format!("{common} --controllers=disruption,serviceaccount,garbagecollector"),
        );
        plane
    }

    fn start(&mut self, program: &str, words: &str) {
        self.processes.push(self.files.start(program, &mut command(program, words)));
    }

    pub fn kubeconfig(&self, name: &str, token: &str) -> String {
        let cluster = json!({"server": format!("https://{}.100:6443", self.net.0), "certificate-authority": self.files.path("apiserver.crt")});
        let config = json!({
            "apiVersion": "v1", "kind": "Config", "current-context": "test",
            "clusters": [{"name": "test", "cluster": cluster}], "users": [{"name": "test", "user": {"token": token}}],
            "contexts": [{"name": "test", "context": {"cluster": "test", "user": "test", "namespace": "drystone"}}],
        });
        std::fs::write(self.files.path(name), config.to_string()).unwrap();
        self.files.path(name)
    }

    /// Nothing of the user's environment can lead it to another cluster.
    pub fn command(&self, program: &str, words: &str) -> Command {
        let mut command = command(program, words);
        command
            .env_clear()
            .envs(std::env::vars().filter(|(name, _)| name == "PATH" || name == "DRYSTONE_PROGRAM"));
        command.env("KUBECONFIG", self.files.path("admin")).env("HOME", self.files.path(""));
        command
    }

    pub fn run(&self, program: &str, words: &str) -> Result<String, String> {
        output(&mut self.command(program, words))
    }

    #[track_caller]
    pub fn kubectl(&self, words: &str) -> String {
        self.run("kubectl", words).unwrap()
    }

    pub fn apply(&self, object: Value) -> Result<String, String> {
        std::fs::write(self.files.path("object"), object.to_string()).unwrap();
        self.run("kubectl", &format!("apply -f {}", self.files.path("object")))
    }

    /// Runs pods meanwhile.
    pub fn with_kubelet(&self, work: impl FnOnce()) {
        let (alive, ended) = mpsc::channel::<()>();
        let run = async move {
            let config = kube::config::Kubeconfig::read_from(self.files.path("admin")).unwrap();
            let mut config = kube::Config::from_custom_kubeconfig(config, &Default::default()).await.unwrap();
            config.proxy_url = None;
            let client = kube::Client::try_from(config).unwrap();
            let (pods, secrets) = (Api::default_namespaced(client.clone()), Api::default_namespaced(client));
            let mut kubelet =
                Kubelet { pods, secrets, running: HashMap::new(), dir: self.files.path("").into() };
            while ended.recv_timeout(Duration::from_millis(500)) == Err(RecvTimeoutError::Timeout) {
                for pod in kubelet.pods.list(&Default::default()).await.unwrap() {
                    kubelet.sync(&pod).await;
                }
            }
        };
        std::thread::scope(|scope| {
            let _alive = alive;
            scope.spawn(|| {
                tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap().block_on(run)
            });
            work();
        });
    }
}

struct Kubelet {
    pods: Api<Pod>,
    secrets: Api<Secret>,
    running: HashMap<String, Process>,
    dir: PathBuf,
}

impl Kubelet {
    /// A container's command, without any capability.
    async fn command(&self, container: &Container) -> Command {
        let bounds = if rustix::process::geteuid().is_root() { "--bounding-set=-all" } else { "" };
        let mut command = command("setpriv", &format!("--no-new-privs {bounds}"));
        command.arg(drystone_program()).args(container.args.iter().flatten());
        for variable in container.env.iter().flatten() {
            if let Some(source) = variable.value_from.as_ref().and_then(|from| from.secret_key_ref.as_ref())
                && let Some(secret) = self.secrets.get_opt(&source.name).await.unwrap()
            {
                command.env(&variable.name, str::from_utf8(&secret.data.unwrap()[&source.key].0).unwrap());
            }
        }
        command
    }

    /// For `drystone-kube`, with the account of the operator.
    async fn run_once(&self, pod: &Pod, container: &Container) {
        if json!(pod.status)["phase"] != "Pending" {
            return;
        }
        let mut command = Command::new(own_program());
        command.args(container.args.iter().flatten()).env_clear().env("DRYSTONE_PROGRAM", drystone_program());
        command.envs(container.env.iter().flatten().map(|each| (&each.name, each.value.as_ref().unwrap())));
        let ended = output(command.env("KUBECONFIG", self.dir.join("operator")));
        let state =
            json!({"terminated": {"exitCode": i32::from(ended.is_err()), "message": ended.as_ref().err()}});
        let phase = if ended.is_ok() { "Succeeded" } else { "Failed" };
        let status = json!({"status": {"phase": phase, "containerStatuses": [{"name": container.name, "state": state}]}});
        // The operator removes it as soon as the keys are there.
        if let Err(error) =
            self.pods.patch_status(&pod.name_any(), &Default::default(), &Patch::Merge(status)).await
        {
            assert!(matches!(&error, kube::Error::Api(refusal) if refusal.code == 404), "{error}");
        }
    }

    /// Runs containers one after the other, up to one that fails.
    async fn first_failure<'a>(&self, containers: &'a [Container]) -> Option<(&'a Container, String)> {
        for container in containers {
            if let Err(said) = output(&mut self.command(container).await) {
                return Some((container, said));
            }
        }
        None
    }

    async fn sync(&mut self, pod: &Pod) {
        let (name, spec) = (pod.name_any(), pod.spec.as_ref().unwrap());
        if spec.node_name.is_none() {
            return;
        }
        if pod.metadata.deletion_timestamp.is_some() {
            self.running.remove(&name).iter_mut().for_each(|process| process.end(Signal::TERM));
            self.pods.delete(&name, &DeleteParams::default().grace_period(0)).await.unwrap();
            return;
        }
        if spec.restart_policy.as_deref() == Some("Never") {
            return self.run_once(pod, &spec.containers[0]).await;
        }
        self.running.retain(|_, process| process.0.try_wait().unwrap().is_none());
        let (setups, node) = (spec.init_containers.as_ref().unwrap(), &spec.containers[0]);
        let status = if self.running.contains_key(&name) {
            let probe = node.readiness_probe.clone().unwrap().exec.unwrap().command.unwrap();
            let ready = output(Command::new(&probe[0]).args(&probe[1..]));
            let since = pod.annotations().get(READINESS_SINCE);
            let condition = json!({"type": "Ready", "status": ready.map_or("False", |_| "True"), "lastTransitionTime": since});
            json!({"phase": "Running", "conditions": [condition]})
        } else if let Some((setup, said)) = self.first_failure(setups).await {
            json!({"initContainerStatuses": [{"name": setup.name, "lastState": {"terminated": {"exitCode": 1, "message": said}}}]})
        } else {
            let process = Process::logged(&mut self.command(node).await, &self.dir, &name);
            self.running.insert(name, process);
            return;
        };
        self.pods
            .patch_status(&name, &Default::default(), &Patch::Merge(json!({"status": status})))
            .await
            .unwrap();
    }
}
