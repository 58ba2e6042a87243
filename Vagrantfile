# Three Debian 12 machines with skein's package, for trying it by hand: `sudo make box`, `vagrant up`, `vagrant ssh skein1`.
#
# That box is built here, for libvirt; with VirtualBox, or after `make package` alone, Debian's is downloaded.
# SKEIN_EMULATE=1 is for a host whose KVM does not work. testbed/vm/vagrant.sh tests this file; `make vm` makes its own machines.

box = "#{__dir__}/.cache/vm/skein.box"
package = Dir["#{__dir__}/target/dist/skein_*.deb"].max
binary = "#{__dir__}/target/dist/skein"
# `make release` alone will do, too.
files = package ? [package] : File.exist?(binary) ? [binary, "#{__dir__}/packaging/skein.service"] : []
abort "There is nothing to install: run 'sudo make box' first." if files.empty? && %w[up provision].include?(ARGV[0])

Vagrant.configure("2") do |config|
  config.vm.box = "debian/bookworm64"
  config.vm.synced_folder ".", "/vagrant", disabled: true
  config.vm.provider(:virtualbox) { |machine| machine.memory = 1024; machine.cpus = 1 }
  config.vm.provider :libvirt do |machine, override|
    machine.memory = 1024
    machine.cpus = 1
    if ENV["SKEIN_EMULATE"] || !File.exist?("/dev/kvm")
      machine.driver = "qemu"
      machine.cpu_mode = "custom"
      machine.cpu_model = "qemu64"
    end
    if File.exist?(box)
      # Vagrant keeps boxes by name, and one that is built anew has another key.
      override.vm.box = "skein-#{File.mtime(box).to_i}"
      override.vm.box_url = "file://#{box}"
      override.ssh.username = "root"
      override.ssh.private_key_path = "#{__dir__}/.cache/vm/key"
    end
  end

  (1..3).each do |number|
    config.vm.define "skein#{number}" do |machine|
      machine.vm.hostname = "skein#{number}"
      machine.vm.network "private_network", ip: "192.168.56.1#{number}"
      copies = files.map { |file| "/tmp/#{File.basename(file)}" }
      files.zip(copies) { |file, copy| machine.vm.provision "file", source: file, destination: copy }
      # The address is said because a Vagrant machine has two: the first belongs to Vagrant and may be the same on all.
      machine.vm.provision "shell", path: "scripts/install.sh", args: [*copies, "192.168.56.1#{number}"]
    end
  end
end
