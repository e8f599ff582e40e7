//! A stand-in for the image of `docker/Dockerfile`, for hosts without a container engine.
//!
//! The host's `/usr` replaces the base image. The environment, the copied files, the command names and the entry point are read from
//! the Dockerfile.

use std::collections::BTreeMap;
use std::fs;
use std::os::unix::fs::symlink;
use std::path::{Path, PathBuf};

use compat_tests::{binary, workspace_dir};

/// The host's directories that a container sees. Some are links into `/usr`.
const HOST_DIRECTORIES: [&str; 7] = ["/usr", "/bin", "/sbin", "/lib", "/lib64", "/dev", "/proc"];

/// The instructions of the Dockerfile's last stage.
pub struct Image {
    instructions: Vec<String>,
}

/// A host path, and the path at which a container sees it.
pub type Mount = (PathBuf, String);

impl Image {
    pub fn read() -> Self {
        let text = fs::read_to_string(workspace_dir().join("docker/Dockerfile")).unwrap();
        let (_, stage) = text.rsplit_once("\nFROM ").unwrap();
        let instructions = stage
            .replace("\\\n", " ")
            .lines()
            .map(str::to_owned)
            .collect();
        Self { instructions }
    }

    fn arguments<'a>(&'a self, instruction: &'a str) -> impl Iterator<Item = &'a str> {
        self.instructions
            .iter()
            .filter_map(move |line| line.strip_prefix(instruction)?.strip_prefix(' '))
    }

    pub fn environment(&self) -> BTreeMap<String, String> {
        let words = self.arguments("ENV").flat_map(str::split_whitespace);
        let pairs = words
            .chain(["PATH=/usr/local/bin:/usr/bin:/bin"])
            .map(|word| word.split_once('=').unwrap());
        pairs
            .map(|(name, value)| (name.to_owned(), value.to_owned()))
            .collect()
    }

    pub fn working_directory(&self) -> &str {
        self.arguments("WORKDIR").last().unwrap()
    }

    pub fn default_command(&self) -> Vec<String> {
        let lists = self.arguments("ENTRYPOINT").chain(self.arguments("CMD"));
        lists
            .flat_map(|list| serde_json::from_str::<Vec<String>>(list).unwrap())
            .collect()
    }

    /// Writes the image's files below `root`, and returns the mounts that complete them.
    pub fn unpack(&self, root: &Path) -> Vec<Mount> {
        let write = |path: &str, content: &str| fs::write(root.join(path), content).unwrap();
        // The host's `/usr` hides the image's, so the programs are mounted over it.
        let programs = root.join("programs");
        for directory in [&programs, &root.join("etc/rabbitmq/conf.d")] {
            fs::create_dir_all(directory).unwrap();
        }
        write(
            "etc/passwd",
            "rabbitmq:x:999:999::/var/lib/rabbitmq:/usr/sbin/nologin\n",
        );
        write("etc/nsswitch.conf", "passwd: files\nhosts: files\n");
        write("programs/leveret", "");
        for copy in self
            .arguments("COPY")
            .filter(|copy| !copy.starts_with("--from"))
        {
            let mut words = copy.split_whitespace().rev();
            let (target, source) = (
                words.next().unwrap(),
                workspace_dir().join(words.next().unwrap()),
            );
            let target = root.join(&target.replace("/usr/local/bin", "/programs")[1..]);
            fs::copy(&source, target.join(source.file_name().unwrap())).unwrap();
        }
        let links = self
            .arguments("RUN")
            .find_map(|run| run.strip_prefix("for name in ")?.split_once(';'));
        for name in links.unwrap().0.split_whitespace() {
            symlink("leveret", programs.join(name)).unwrap();
        }
        let host = HOST_DIRECTORIES
            .iter()
            .filter(|path| Path::new(path).exists());
        let mut mounts: Vec<Mount> = host.map(|path| (path.into(), (*path).to_owned())).collect();
        mounts.push((programs, "/usr/local/bin".to_owned()));
        mounts.push((binary().to_path_buf(), "/usr/local/bin/leveret".to_owned()));
        mounts
    }
}
