//! A gateway whose calls block.

use super::rig::Rig;
use crate::LIMIT;
use files_gateway::{ClientConfig, Gateway};
use files_protocol::*;
use std::net::SocketAddr;

pub struct User {
    pub gateway: Gateway,
    pub root: Handle,
}

impl User {
    pub fn of(addresses: Vec<SocketAddr>, name: &str, key: drystone::KeySource) -> Self {
        let mut setup = ClientConfig::new(addresses, "test");
        setup.key = key;
        let gateway = Gateway::start(&setup).unwrap();
        let root = gateway.block_on(LIMIT, gateway.open(name)).unwrap().unwrap();
        Self { gateway, root }
    }

    pub fn keyless(rig: &Rig, name: &str) -> Self {
        Self::of(rig.cluster.fleet.controls(), name, drystone::KeySource::none())
    }

    pub fn call(&self, at: Handle, op: Op) -> Answer {
        self.gateway.block_on(LIMIT, self.gateway.call(&Credentials::default(), at, op)).unwrap()
    }

    pub fn write(&self, file: Handle, offset: u64, bytes: &[u8]) -> Answer {
        self.gateway
            .block_on(LIMIT, self.gateway.write(&Credentials::default(), file, Some(offset), bytes))
            .unwrap()
    }

    pub fn put(&self, name: &str, bytes: &[u8]) -> Result<Handle, Error> {
        let made = self.call(self.root, Op::Create(Create::new(name.as_bytes(), FileKind::File, 0o644)))?;
        let file = made.child.unwrap().handle;
        self.write(file, 0, bytes).map(|_| file)
    }

    pub fn get(&self, path: &str) -> Result<Vec<u8>, Error> {
        let step =
            |at, name: &str| Ok(self.call(at, Op::Lookup { name: name.into() })?.child.unwrap().handle);
        let (file, who) = (path.split('/').try_fold(self.root, step)?, Credentials::default());
        let read = self.gateway.block_on(LIMIT, self.gateway.read(&who, file, 0, 1 << 20)).unwrap();
        read.map(|(_, bytes)| bytes.as_slice().to_vec())
    }

    pub fn remove(&self, name: &str) -> Answer {
        self.call(self.root, Op::Remove { name: name.into(), mode: RemoveMode::File })
    }
}
