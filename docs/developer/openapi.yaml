openapi: 3.0.3
info:
  title: nsync in Rucio's REST server
  version: 0.1.0
  description: |
    These paths are below the address of a Rucio server that has nsync. Errors have the form of
    Rucio's own: the headers `ExceptionClass` and `ExceptionMessage`, and the same as JSON.
    A guest above her limit gets 429, and a question that finds no free thread gets 503. Both have
    `Retry-After`. docs/user/finding_data.md explains the questions, and docs/operator/guests.md the
    tokens and the limits.
security:
  - token: []
paths:
  /nsync/dids:
    get:
      operationId: find_dids
      summary: Finds DIDs in the shared namespace, ordered by scope and name.
      parameters:
        - {$ref: '#/components/parameters/instance'}
        - {$ref: '#/components/parameters/common_names'}
        - {name: scope, in: query, schema: {type: string}, description: Without it, all scopes are searched.}
        - {name: name, in: query, schema: {type: string, default: '*'}, description: '`*` stands for any text.'}
        - {name: type, in: query, schema: {type: string, enum: [all, collection, container, dataset, file], default: all}}
        - name: filters
          in: query
          schema: {type: string, maxLength: 4000}
          description: 'As for `rucio did list --filter`: `datatype=AOD,run_number>=3000`. `,` means and, `;` means or.'
        - {name: doi, in: query, schema: {type: string}, description: Finds only the open data with this DOI.}
        - {name: after, in: query, schema: {type: string}, description: 'The DIDs that follow this one, as SCOPE:NAME.'}
        - {name: limit, in: query, schema: {type: integer, minimum: 1, maximum: 1000, default: 1000}}
      responses:
        '200':
          description: One DID on each line.
          headers:
            Nsync-Instances: {$ref: '#/components/headers/instances'}
            Link: {schema: {type: string}, description: 'The next page, with `rel="next"`. Without it, this is the last one.'}
          content: {application/x-json-stream: {schema: {type: string}}}
        '408': {$ref: '#/components/responses/error'}
        default: {$ref: '#/components/responses/error'}
  /nsync/did:
    get:
      operationId: show_did
      summary: Shows a DID or a part of it, as the paths below do. No web server changes a name in the query.
      parameters:
        - {name: scope, in: query, required: true, schema: {type: string, minLength: 1}}
        - {name: name, in: query, required: true, schema: {type: string, minLength: 1}}
        - {name: part, in: query, schema: {type: string, enum: ['', dids, files, meta, replicas]}}
        - {$ref: '#/components/parameters/instance'}
        - {$ref: '#/components/parameters/common_names'}
      responses: &lines
        '200':
          description: What Rucio's path of the same name answers, one object on each line.
          headers: {Nsync-Instances: {$ref: '#/components/headers/instances'}}
          content: {application/x-json-stream: {schema: {type: string}}}
        default: {$ref: '#/components/responses/error'}
  /nsync/dids/{scope}/{name}:
    parameters: &did
      - {$ref: '#/components/parameters/scope'}
      - {$ref: '#/components/parameters/name'}
      - {$ref: '#/components/parameters/instance'}
      - {$ref: '#/components/parameters/common_names'}
    get:
      operationId: get_did
      summary: Shows the type and size of a DID.
      responses: *lines
  /nsync/dids/{scope}/{name}/dids:
    parameters: *did
    get: {operationId: list_content, summary: Lists what is directly in a collection., responses: *lines}
  /nsync/dids/{scope}/{name}/files:
    parameters: *did
    get: {operationId: list_files, summary: Lists all files in a collection., responses: *lines}
  /nsync/dids/{scope}/{name}/meta:
    parameters: *did
    get: {operationId: get_metadata, summary: Shows the metadata of a DID., responses: *lines}
  /nsync/replicas/{scope}/{name}:
    parameters: *did
    get: {operationId: list_replicas, summary: 'Lists the replicas of a file, or of all files in a collection.', responses: *lines}
  /nsync/uploads:
    post:
      operationId: reserve_files
      summary: Reserves the names of files for a day, before they are uploaded.
      description: Refuses all that the PUT would refuse.
      requestBody: &upload
        required: true
        content: {application/json: {schema: {$ref: '#/components/schemas/upload'}}}
      responses:
        '200': {description: All files are registered already., content: {application/json: {schema: {type: object}}}}
        '201': {description: The names are reserved., content: {application/json: {schema: {type: object}}}}
        default: {$ref: '#/components/responses/error'}
    put:
      operationId: register_files
      summary: Registers files that are stored now, all of them or none.
      requestBody: *upload
      responses:
        '200': {description: All files are registered., content: {application/json: {schema: {type: object}}}}
        default: {$ref: '#/components/responses/error'}
  /nsync/instances:
    get:
      operationId: list_instances
      summary: Lists the instances of the federation.
      security: []
      responses:
        '200':
          description: The instances.
          headers:
            Nsync-Token-Forms:
              schema: {type: string}
              description: The forms of guests' tokens that this server reads, `jwt, opaque`. Release 0.2.0 sends no such header, and reads only `jwt`.
          content:
            application/json:
              schema:
                type: array
                items:
                  type: object
                  required: [name, rucio, me, account]
                  properties:
                    name: {type: string}
                    rucio: {type: string, nullable: true, description: The address of its Rucio server.}
                    me: {type: boolean, description: Whether it is this instance.}
                    account: {type: string, description: The account that users of this instance have at others.}
        default: {$ref: '#/components/responses/error'}
  /nsync/at/{instance}/{account}/token:
    parameters: &login
      - {name: instance, in: path, required: true, schema: {type: string}, description: Where the token is valid.}
      - {name: account, in: path, required: true, schema: {type: string}, description: The user's account here.}
    get:
      operationId: get_token
      summary: Gives a user of this instance a token for another one.
      responses: &token
        '200':
          description: The token is in the headers, as after Rucio's own login.
          headers:
            X-Rucio-Auth-Token:
              schema: {type: string}
              description: Opaque if the other instance reads this form, so that Rucio's clients hand it to no storage. Otherwise a JWT.
            Nsync-Why-Jwt: {schema: {type: string}, description: 'A sentence for the user, if the token is a JWT.'}
            X-Rucio-Auth-Token-Expires: {schema: {type: string}}
            X-Rucio-Auth-Account: {schema: {type: string}}
        default: {$ref: '#/components/responses/error'}
  /nsync/at/{instance}/{account}/auth/{method}:
    parameters: *login
    get:
      operationId: log_in
      summary: Logs a user in as Rucio's `/auth/METHOD` does, and gives her a token for another instance.
      security: []
      parameters:
        - name: method
          in: path
          required: true
          schema: {type: string, enum: [userpass, gss, x509, x509_proxy, ssh, ssh_challenge_token, oidc, oidc_redirect]}
      responses: *token
components:
  securitySchemes:
    token: {type: apiKey, in: header, name: X-Rucio-Auth-Token}
  parameters:
    scope: {name: scope, in: path, required: true, schema: {type: string, minLength: 1}}
    name: {name: name, in: path, required: true, schema: {type: string, minLength: 1}, description: 'Percent-encoded once, slashes too.'}
    instance:
      name: instance
      in: query
      schema: {type: string}
      description: |
        Queries these instances now: names with commas between them, or `all`. Each line then has
        `instances`, the names of those who say so. Without it, this instance answers from what it has.
    common_names:
      name: common_names
      in: query
      schema: {type: string, enum: ['true', 'false']}
      description: Whether scopes have the names that instances use among themselves. By default, they have the names of this Rucio.
  schemas:
    upload:
      type: object
      required: [rse, dataset, files]
      properties:
        rse: {type: string}
        dataset: {type: object, required: [scope, name], properties: {scope: {type: string}, name: {type: string}}}
        files:
          type: array
          minItems: 1
          maxItems: 1000
          items:
            type: object
            required: [scope, name, bytes, adler32, md5]
            additionalProperties: false
            properties:
              scope: {type: string}
              name: {type: string}
              bytes: {type: integer, minimum: 0}
              adler32: {type: string, pattern: '^[0-9a-f]{8}$'}
              md5: {type: string, pattern: '^[0-9a-f]{32}$'}
  headers:
    instances:
      schema: {type: string}
      description: |
        A JSON object with an object for each instance: `age_s` says how many seconds old its data
        are, and `problem` why it has not answered.
  responses:
    error:
      description: An error of Rucio.
      headers:
        ExceptionClass: {schema: {type: string}}
        ExceptionMessage: {schema: {type: string}}
        Retry-After: {schema: {type: integer}, description: After how many seconds a busy server can be queried again.}
      content:
        application/octet-stream: {schema: {type: string}}
        text/html: {schema: {type: string}}  # there is no such path
