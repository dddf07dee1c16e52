# learn.yaml
- name: learn
  typed_config:
    "@type": type.googleapis.com/envoy.extensions.filters.http.lua.v3.Lua
    default_source_code:
      inline_string: |
        function envoy_on_request(handle)
          local backend = handle:headers():get("x-affinity-backend")
          if backend then handle:streamInfo():dynamicMetadata():set("learn", "backend", backend) end
        end
        function envoy_on_response(handle)
          local request = handle:streamInfo():dynamicMetadata():get("learn")
          for index = 0, handle:headers():getNumValues("set-cookie") - 1 do
            local key = handle:headers():getAtIndex("set-cookie", index):match("^sid=([^;]+)")
            if request and key then
              handle:httpCall("affinity", {[":method"] = "POST", [":path"] = "/learn/web", [":authority"] = "affinity",
                ["x-affinity-key"] = key, ["x-affinity-backend"] = request.backend}, "", 1000)
            end
          end
        end
