//! Tells the paths, units and packages of an application from those that make a machine boot and connect.

/// The paths of a machine's accounts and logins, identity, network, firewall, storage, operating system and agent.
pub const HOST_PATHS: &str = "\
    /etc/passwd* /etc/group* /etc/shadow* /etc/gshadow* /etc/subuid* /etc/subgid* /etc/pam.d /etc/nsswitch.conf \
    /etc/authselect /etc/security /etc/login.defs /etc/sssd /etc/sudoers* /etc/ssh /etc/krb5.keytab \
    /root/.ssh/authorized_keys /home/*/.ssh/authorized_keys \
    /etc/hostname /etc/hosts* /etc/machine-id /etc/cloud /etc/waagent.conf /etc/amazon /etc/google_instance_id \
    /etc/default/instance_configs* /etc/rhsm /etc/pki/consumer /etc/pki/entitlement \
    /etc/resolv* /etc/network /etc/netplan /etc/NetworkManager /etc/dhcp* /etc/wpa_supplicant /etc/sysconfig/network* \
    /etc/udev /etc/systemd/network* /etc/systemd/resolved* \
    /etc/iptables /etc/nftables* /etc/ufw /etc/default/ufw /etc/firewalld /etc/sysconfig/iptables* \
    /etc/sysconfig/ip6tables* /etc/sysconfig/nftables.conf \
    /etc/fstab /etc/mtab /etc/crypttab /etc/lvm /etc/mdadm* /etc/multipath* /etc/iscsi /etc/nvme /etc/zfs /etc/hostid \
    /etc/default/grub* /etc/grub* /etc/kernel /etc/sysconfig/kernel /etc/initramfs-tools /etc/dracut* /etc/modules* \
    /etc/modprobe.d \
    /etc/*-release /etc/debian_version /etc/ld.so* /etc/alternatives /etc/selinux /etc/apt /etc/yum* /etc/dnf \
    /etc/holdfast /usr/local/bin/holdfast* /root/.config/holdfast /proc /sys";
/// The units of a machine's boot process, hardware, provider, network, logins and agent. `*` matches any part of a name.
const HOST_UNITS: &str = "holdfast* *.mount *.automount *.swap systemd-* dbus* \
    getty* serial-getty* console-setup* console-getty* container-getty* user@* user-runtime-dir@* chrony* ntp* snapd* ssh* sssd* nslcd* nscd* winbind* auditd* audit-rules* polkit* rpcbind* rpc-* nfs-client* \
    networking* NetworkManager* networkd-* netplan* ifup* dhc* wpa_* resolvconf* \
    cloud-init* cloud-config* cloud-final* amazon-ssm* snap.amazon-ssm* ec2* google-guest* google-os* google-s* google-disk* gce-* walinuxagent* waagent* hv-* hyperv* qemu-guest* open-vm* \
    vmtoolsd* vgauth* xe-* droplet-agent* hc-* lxd-agent* \
    lvm2* dm-event* mdmonitor* mdcheck* mdadm* multipath* iscsi* open-iscsi* nvme* nvmf* zfs* grub* kdump* dracut* plymouth* \
    smartd* smartmontools* irqbalance* thermald* acpid* mcelog* rasdaemon* microcode* fwupd* udisks* upower* ModemManager* rngd* \
    haveged* selinux*";
/// The units of VPNs. Starting or stopping one could cut off the administrator.
const TUNNEL_UNITS: &str = "openvpn* wg-* tailscale* zerotier* strongswan* ipsec*";
/// snapd generates these for one revision of a snap.
const SNAP_UNITS: &str = "snap.*";
const FIREWALL_UNITS: &str = "nftables* firewalld* ufw* netfilter-persistent* iptables* ip6tables*";
const SCHEDULER_UNITS: &str = "cron.service crond.service anacron* atd.service *.timer *.path";
/// The packages of a machine's boot process, hardware, provider, network and agent.
const HOST_PACKAGES: &str = "holdfast* linux-image* linux-headers* linux-modules* linux-base linux-firmware* \
    linux-generic* linux-virtual* linux-aws* linux-azure* linux-gcp* linux-kvm* kernel* kmod-* grub* shim* efi* mokutil \
    *-firmware firmware-* *-microcode microcode* initramfs* dracut* plymouth* kexec-tools gpg-pubkey \
    lvm2 mdadm multipath* device-mapper* cryptsetup* open-iscsi smartmontools irqbalance acpid \
    cloud-* amazon-* ec2* google-cloud* google-compute* google-guest* google-os* gce-* waagent walinuxagent WALinuxAgent* \
    hyperv* qemu-guest-agent open-vm-tools* droplet-agent hc-utils \
    ifupdown* netplan* network-manager* NetworkManager* isc-dhcp-client dhcpcd* dhcp-client resolvconf systemd-*";

/// What a unit is for, which determines when a recovery stops and starts it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Role {
    /// It belongs to the new host, and is neither changed nor compared.
    Host,
    /// It is compared, but left to the administrator.
    Tunnel,
    /// It is compared, but left to snapd.
    Snap,
    /// It starts first.
    Firewall,
    /// It starts after the databases.
    Service,
    /// It starts other programs at its own times, so it starts last.
    Scheduler,
}

impl Role {
    pub fn of(unit: &str) -> Self {
        let roles = [
            (HOST_UNITS, Self::Host),
            (TUNNEL_UNITS, Self::Tunnel),
            (SNAP_UNITS, Self::Snap),
            (FIREWALL_UNITS, Self::Firewall),
            (SCHEDULER_UNITS, Self::Scheduler),
        ];
        let found = roles.into_iter().find(|(patterns, _)| is_listed(patterns, unit));
        found.map_or(Self::Service, |(_, role)| role)
    }

    /// Whether a recovery stops, starts, enables and disables such a unit together with the application.
    pub fn is_managed(self) -> bool {
        matches!(self, Self::Service | Self::Scheduler)
    }
}

/// The patterns of the units that are not [managed](Role::is_managed).
pub fn unmanaged_units() -> impl Iterator<Item = &'static str> {
    [HOST_UNITS, TUNNEL_UNITS, SNAP_UNITS, FIREWALL_UNITS]
        .into_iter()
        .flat_map(|patterns| patterns.split(' '))
}

pub fn is_host_package(name: &str) -> bool {
    is_listed(HOST_PACKAGES, name)
}

/// Whether a name matches one of the patterns, which are separated by spaces.
pub fn is_listed(patterns: &str, name: &str) -> bool {
    (patterns.split(' ')).any(|pattern| matches(pattern.as_bytes(), name.as_bytes()))
}

/// Matches a name against a pattern with at most one `*`.
pub fn matches(pattern: &[u8], name: &[u8]) -> bool {
    match pattern.iter().position(|byte| *byte == b'*') {
        Some(at) => name
            .strip_prefix(&pattern[..at])
            .is_some_and(|rest| rest.ends_with(&pattern[at + 1..])),
        None => pattern == name,
    }
}
