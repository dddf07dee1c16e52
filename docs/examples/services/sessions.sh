agent=http://127.0.0.1:8082
curl -fsS -H 'X-Affinity-Key: ann' -X POST $agent/assign/web
curl -fsS -H 'X-Affinity-Key: bob' -X POST $agent/learn/web -H 'X-Affinity-Backend: 10.0.0.5:8000'
curl -fsS -H 'X-Affinity-Key: bob' -X POST $agent/move/web -H 'X-Affinity-Backend: 10.0.0.5:8000'
curl -fsS -H 'X-Affinity-Key: bob' $agent/lookup/web
curl -fsS -H 'X-Affinity-Key: bob' -X POST $agent/release/web
