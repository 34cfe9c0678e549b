//! What a user can say about RDMA: a node in its configuration, any process in its environment.

use std::str::FromStr;

const DEVICE_VARIABLE: &str = "DRYSTONE_RDMA_DEVICE";
const TRAFFIC_CLASS_VARIABLE: &str = "DRYSTONE_RDMA_TRAFFIC_CLASS";
const DISABLE_VARIABLE: &str = "DRYSTONE_RDMA_DISABLE";

/// A value that cannot be read.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
pub enum SettingError {
    /// Of a `DeviceSelector`.
    #[error("'{0}' is not an RDMA device: write NAME, NAME:PORT or NAME:PORT:GID_INDEX")]
    Device(String),
    /// Of a traffic class.
    #[error("'{0}' is not an RDMA traffic class: write a number from 0 to 255")]
    TrafficClass(String),
    /// Of `Disabled`.
    #[error("'{0}' is not an RDMA feature: write windows, srq or relaxed-ordering")]
    Feature(String),
}

/// The settings; each may be left out.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Settings {
    /// The devices to choose from.
    pub devices: Option<DeviceList>,
    /// The IP header's traffic class: the DSCP times four, plus the ECN bits.
    pub traffic_class: Option<u8>,
    /// Features to do without.
    pub disabled: Option<Disabled>,
}

impl Settings {
    /// Takes what is left out from the environment.
    pub fn or_environment(self) -> Result<Self, SettingError> {
        self.or_variables(|name| std::env::var(name).ok().filter(|text| !text.is_empty()))
    }

    fn or_variables(mut self, variable: impl Fn(&str) -> Option<String>) -> Result<Self, SettingError> {
        if let (None, Some(text)) = (&self.devices, variable(DEVICE_VARIABLE)) {
            self.devices = Some(text.parse()?);
        }
        if let (None, Some(text)) = (self.traffic_class, variable(TRAFFIC_CLASS_VARIABLE)) {
            self.traffic_class = Some(text.parse().map_err(|_| SettingError::TrafficClass(text))?);
        }
        if let (None, Some(text)) = (self.disabled, variable(DISABLE_VARIABLE)) {
            self.disabled = Some(text.parse()?);
        }
        Ok(self)
    }
}

/// A port of a device, and perhaps one of its GIDs.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct DeviceSelector {
    /// Such as `mlx5_0`.
    pub name: String,
    /// Ports count from 1.
    pub port: u8,
    /// Without it the GID is chosen for each connection.
    pub gid_index: Option<u8>,
}

impl DeviceSelector {
    /// The first port of a device.
    pub(crate) fn named(name: String) -> Self {
        Self { name, port: 1, gid_index: None }
    }
}

impl FromStr for DeviceSelector {
    type Err = SettingError;

    fn from_str(text: &str) -> Result<Self, SettingError> {
        let number = |field: &str| field.parse().map_err(|_| SettingError::Device(text.to_owned()));
        let mut fields = text.trim().splitn(3, ':');

        let mut selector = Self::named(fields.next().unwrap_or_default().to_owned());
        if let Some(port) = fields.next() {
            selector.port = number(port)?;
        }
        selector.gid_index = fields.next().map(number).transpose()?;
        Ok(selector)
    }
}

/// Selectors, separated by commas.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct DeviceList(pub Vec<DeviceSelector>);

impl FromStr for DeviceList {
    type Err = SettingError;

    fn from_str(text: &str) -> Result<Self, SettingError> {
        text.split(',').map(str::parse).collect::<Result<_, _>>().map(Self)
    }
}

/// Features that are not used even if a device has them.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct Disabled {
    /// Memory windows.
    pub windows: bool,
    /// The shared receive queue.
    pub srq: bool,
    /// Relaxed ordering on PCIe.
    pub relaxed_ordering: bool,
}

impl FromStr for Disabled {
    type Err = SettingError;

    fn from_str(text: &str) -> Result<Self, SettingError> {
        let mut disabled = Self::default();
        for feature in text.split_terminator(',') {
            match feature.trim() {
                "windows" => disabled.windows = true,
                "srq" => disabled.srq = true,
                "relaxed-ordering" => disabled.relaxed_ordering = true,
                other => return Err(SettingError::Feature(other.to_owned())),
            }
        }
        Ok(disabled)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn with(settings: Settings, name: &str, value: &str) -> Result<Settings, SettingError> {
        settings.or_variables(|asked| (asked == name).then(|| value.to_owned()))
    }

    #[test]
    fn the_environment_fills_in_what_is_not_set() {
        let set = with(Settings::default(), DEVICE_VARIABLE, "mlx5_0, mlx4_0:2:3").unwrap();
        let set = with(set, TRAFFIC_CLASS_VARIABLE, "106").unwrap();
        let set = with(set, TRAFFIC_CLASS_VARIABLE, "96").unwrap();
        let set = with(set, DISABLE_VARIABLE, "srq,relaxed-ordering").unwrap();

        let second = DeviceSelector { name: "mlx4_0".into(), port: 2, gid_index: Some(3) };
        assert_eq!(set.devices.unwrap().0, [DeviceSelector::named("mlx5_0".into()), second]);
        assert_eq!(set.traffic_class, Some(106));
        assert_eq!(set.disabled, Some(Disabled { windows: false, srq: true, relaxed_ordering: true }));
    }

    #[test]
    fn wrong_values_are_refused() {
        for (name, value) in [
            (DEVICE_VARIABLE, "mlx5_0:a"),
            (DEVICE_VARIABLE, "mlx5_0:1:2:3"),
            (TRAFFIC_CLASS_VARIABLE, "256"),
            (DISABLE_VARIABLE, "window"),
        ] {
            assert!(with(Settings::default(), name, value).is_err(), "{value}");
        }
    }
}
