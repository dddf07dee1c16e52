callers:
  - name: proxy
    token: 08c58c3396cb8ee363e1c6fffe622c4d0c82f892a07ff6de4a6c82e367eaf619
    may: ["sessions: write web", "sessions: write shop"]
  - name: contractor
    token:                           # two tokens during a rotation
      - 56014e69b1f0c7d24a8e93d5f6027c41be5a09d83c7f12e6a4b9d05c8e3f7a21
      - d3482d22a97c5e10f4b6083d9e1a7c52b0f8463e7d29c1a5f03b8e6d4c7a9150
    may: ["flows: read zone 7"]
    until: 2027-06-30                # last valid day, or a timestamp; UTC
  - name: anonymous                  # callers without a token
    may: metrics
