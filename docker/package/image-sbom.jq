# Makes the CycloneDX document of an image from that of its hathi in $program[0], and from the lines
# "NAME VERSION ARCHITECTURE" of its Debian packages.
$program[0] as $document
| $document
| .metadata.component = {type: "container", name: $tag}
| .components = [$document.metadata.component] + .components + [
    inputs | split(" ")
    | {type: "library", name: .[0], version: .[1], purl: "pkg:deb/debian/\(.[0] | @uri)@\(.[1] | @uri)?arch=\(.[2])&distro=\(env.DEBIAN)"}
  ]
