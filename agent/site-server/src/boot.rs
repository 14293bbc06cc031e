//! The iPXE scripts and the configuration of dnsmasq.

use std::net::SocketAddr;

/// The installer's files, in the directory `installer`.
pub(crate) const FILES: [&str; 2] = ["vmlinuz", "initrd"];

/// What DHCP points every machine to.
pub(crate) const ENTRY: &str =
    "#!ipxe\nchain machine.ipxe?uuid=${uuid}&mac=${netX/mac:hexhyp} || exit 1\n";

/// Returns to the firmware, which tries its next boot device. Some UEFI firmware does that only after a failure.
pub(crate) const OWN_DISK: &str = "#!ipxe\necho Palisade: booting from the local disk\nexit 1\n";

/// Boots the installer. `host` is where the machine has reached the site.
pub(crate) fn installer(host: &str, key: &str) -> String {
    format!(
        "#!ipxe\necho Palisade: booting the installer\n\
         kernel installer/vmlinuz initrd=initrd console=tty0 console=ttyS0,115200 quiet panic=10 \
         scsi_mod.scan=sync palisade.site=http://{host} palisade.key={key} palisade.mac=${{netX/mac}}\n\
         initrd installer/initrd\nboot\n"
    )
}

/// Proxy DHCP and TFTP for the network of `address`.
pub(crate) fn dnsmasq(address: SocketAddr) -> String {
    let ip = address.ip();
    format!(
        "# Network boot for a Palisade site. The agent rewrites this file when it starts.\n\
         # No DNS and no leases: the network's own DHCP server assigns the addresses.\n\
         port=0\n\
         listen-address={ip}\n\
         bind-interfaces\n\
         dhcp-range={ip},proxy\n\
         # Firmware loads iPXE over TFTP.\n\
         enable-tftp\n\
         tftp-root=/usr/lib/ipxe\n\
         dhcp-userclass=set:ipxe,iPXE\n\
         pxe-service=tag:!ipxe,x86PC,Palisade,undionly.kpxe\n\
         pxe-service=tag:!ipxe,X86-64_EFI,Palisade,snponly.efi\n\
         pxe-service=tag:!ipxe,BC_EFI,Palisade,snponly.efi\n\
         # iPXE asks the site what to boot.\n\
         pxe-service=tag:ipxe,x86PC,Palisade,http://{address}/boot.ipxe\n\
         pxe-service=tag:ipxe,X86-64_EFI,Palisade,http://{address}/boot.ipxe\n\
         pxe-service=tag:ipxe,BC_EFI,Palisade,http://{address}/boot.ipxe\n"
    )
}
