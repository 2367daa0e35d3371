# Returns the dynamic configuration after a release. The input is a list of the present configuration, of what the last release
# has declared, and of the new release with its keys `declared` and `defaults`. What neither release declares stays as it is.
def undo($declared; $defaults):
    reduce ($declared | keys[]) as $key (.;
        if [$declared[$key], .[$key] | type] == ["object", "object"] then
            # An empty entry of `slots` would still be a slot.
            .[$key] |= undo($declared[$key]; $defaults[$key]) | if .[$key] == {} then del(.[$key]) else . end
        elif $defaults[$key] == null then del(.[$key])
        else .[$key] = $defaults[$key]
        end);

. as [$present, $earlier, $release] | $present | undo($earlier; $release.defaults) * $release.declared
