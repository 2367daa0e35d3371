# Makes a CycloneDX document of the lines "NAME VERSION LICENCE" of the linked crates. $lock is the text of Cargo.lock.
([$lock | scan("name = \"(.+)\"\nversion = \"(.+)\"\nsource = .+\nchecksum = \"(.+)\"")
  | {key: "\(.[0])@\(.[1])", value: .[2]}] | from_entries) as $checksums
| {
    bomFormat: "CycloneDX",
    specVersion: "1.5",
    version: 1,
    metadata: {
      timestamp: (env.SOURCE_DATE_EPOCH | tonumber | todate),
      component: {
        type: "application", name: "hathi", version: $version,
        licenses: [{expression: "Apache-2.0"}],
        hashes: [{alg: "SHA-256", content: $sha256}]
      }
    },
    components: [
      inputs | split(" ") | $checksums["\(.[0])@\(.[1])"] as $checksum
      # The crates of this repository have no checksum; they are hathi itself.
      | select($checksum)
      | {
          type: "library", name: .[0], version: .[1], purl: "pkg:cargo/\(.[0])@\(.[1] | @uri)",
          licenses: [.[2:] | join(" ") | select(. != "") | {expression: gsub(" */ *"; " OR ")}],
          hashes: [{alg: "SHA-256", content: $checksum}]
        }
    ]
  }
