<!-- The guest of libvirt-guest.toml. The cluster creates it, so do not define it in libvirt. -->
<domain type='kvm'>
  <name>web</name>
  <memory unit='MiB'>2048</memory>
  <vcpu>2</vcpu>
  <!-- A machine version and a processor model that both hosts have keep the guest able to migrate after an upgrade. -->
  <os>
    <type arch='x86_64' machine='pc-q35-7.2'>hvm</type>
  </os>
  <cpu mode='custom'>
    <model>Nehalem</model>
  </cpu>
  <features>
    <acpi/>
  </features>
  <devices>
    <!-- Without cache='none' the destination of a migration could read old data from its page cache. -->
    <disk type='block' device='disk'>
      <driver name='qemu' type='raw' cache='none'/>
      <source dev='/dev/lunkeep/web/system'/>
      <target dev='vda' bus='virtio'/>
    </disk>
    <interface type='bridge'>
      <source bridge='br0'/>
      <mac address='52:54:00:00:00:01'/>
      <model type='virtio'/>
    </interface>
    <console type='pty'/>
  </devices>
</domain>
