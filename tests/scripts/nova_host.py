"""Change a guest through Nova's Host and Guest, under eventlet. Arguments: URI VM edit|power."""

import sys
import types

import nova.monkey_patch

nova.monkey_patch.patch("eventlet")

import eventlet.tpool  # noqa: E402
import libvirt  # noqa: E402
import nova.conf  # noqa: E402
from nova.virt.libvirt import guest as guest_module  # noqa: E402
from nova.virt.libvirt import host as host_module  # noqa: E402

uri, vm, action = sys.argv[1:]
nova.conf.CONF([], default_config_files=[])
host_module.libvirt = guest_module.libvirt = libvirt  # as LibvirtDriver does
host = host_module.Host(uri, conn_event_handler=print, lifecycle_event_handler=print)
host.initialize()
assert isinstance(host.get_connection(), eventlet.tpool.Proxy)
guest = host.get_guest(types.SimpleNamespace(uuid=vm, name=vm))
if action == "edit":
    xml = guest.get_xml_desc(dump_inactive=True, dump_sensitive=True)
    host.write_instance_config(xml.replace("<boot dev='network'/>", "<boot dev='hd'/>"))
else:
    guest.pause()
    guest.poweroff()
    guest.launch()
    guest.poweroff()
