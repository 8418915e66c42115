AWSTemplateFormatVersion: "2010-09-09"
Description: A buquet queue in a new bucket, with a worker on Lambda.

Parameters:
  BucketName:
    Type: String

Resources:
  Bucket:
    Type: AWS::S3::Bucket
    DependsOn: BucketMayCall  # S3 checks this when it saves the notifications
    DeletionPolicy: Retain
    UpdateReplacePolicy: Retain
    Properties:
      BucketName: !Ref BucketName
      NotificationConfiguration:
        # A burst that finds nothing to do writes none of these keys, so calls can't go on for ever.
        LambdaConfigurations:
          - Event: s3:ObjectCreated:*  # a task
            Function: !GetAtt Worker.Arn
            Filter: {S3Key: {Rules: [{Name: prefix, Value: queue/ready/}]}}
          - Event: s3:ObjectCreated:*  # a new schedule
            Function: !GetAtt Worker.Arn
            Filter: {S3Key: {Rules: [{Name: prefix, Value: queue/schedules/}]}}
          - Event: s3:ObjectCreated:*  # the end of a pause
            Function: !GetAtt Worker.Arn
            Filter: {S3Key: {Rules: [{Name: prefix, Value: queue/control.json}]}}

  BucketMayCall:
    Type: AWS::Lambda::Permission
    Properties:
      Action: lambda:InvokeFunction
      FunctionName: !Ref Worker
      Principal: s3.amazonaws.com
      SourceAccount: !Ref AWS::AccountId
      SourceArn: !Sub arn:${AWS::Partition}:s3:::${BucketName}

  Worker:
    Type: AWS::Lambda::Function
    Metadata:
      cfn-lint: {config: {ignore_checks: [W3002]}}  # `aws cloudformation package` uploads the code
    Properties:
      FunctionName: !Ref AWS::StackName
      Code: build
      Handler: handler.handle
      Runtime: python3.15
      MemorySize: 256
      # A burst claims for this long, less the handler's grace and cleanup. Keep that under three
      # minutes, which is how far ahead it plans schedules.
      Timeout: 120
      Role: !GetAtt WorkerRole.Arn
      Environment:
        Variables:
          BUQUET_URL: !Sub s3://${BucketName}/queue
          TIMER_ARN: !Sub arn:${AWS::Partition}:states:${AWS::Region}:${AWS::AccountId}:stateMachine:${AWS::StackName}

  WorkerRole:
    Type: AWS::IAM::Role
    Properties:
      AssumeRolePolicyDocument:
        Version: "2012-10-17"
        Statement:
          - {Effect: Allow, Action: sts:AssumeRole, Principal: {Service: lambda.amazonaws.com}}
      ManagedPolicyArns:
        - !Ref WorkerPolicy
        - !Sub arn:${AWS::Partition}:iam::aws:policy/service-role/AWSLambdaBasicExecutionRole

  WorkerPolicy:
    Type: AWS::IAM::ManagedPolicy
    Properties:
      PolicyDocument:
        Version: "2012-10-17"
        Statement:
          - Effect: Allow
            Action: [s3:GetObject, s3:PutObject, s3:DeleteObject]
            Resource: !Sub arn:${AWS::Partition}:s3:::${BucketName}/queue/*
          - Effect: Allow
            Action: [s3:ListBucket]
            Resource: !Sub arn:${AWS::Partition}:s3:::${BucketName}
          - Effect: Allow
            Action: [states:StartExecution]
            Resource: !Sub arn:${AWS::Partition}:states:${AWS::Region}:${AWS::AccountId}:stateMachine:${AWS::StackName}

  # Step Functions waits to the second. EventBridge Scheduler may be a minute late.
  Timer:
    Type: AWS::StepFunctions::StateMachine
    Properties:
      StateMachineName: !Ref AWS::StackName
      RoleArn: !GetAtt TimerRole.Arn
      Definition:
        StartAt: Wait
        States:
          Wait: {Type: Wait, TimestampPath: $.at, Next: Call}
          Call:
            Type: Task
            Resource: !Sub arn:${AWS::Partition}:states:::lambda:invoke
            Parameters: {FunctionName: !Ref Worker, InvocationType: Event}
            Retry: [{ErrorEquals: [States.ALL], MaxAttempts: 10}]
            End: true

  TimerRole:
    Type: AWS::IAM::Role
    Properties:
      AssumeRolePolicyDocument:
        Version: "2012-10-17"
        Statement:
          - {Effect: Allow, Action: sts:AssumeRole, Principal: {Service: states.amazonaws.com}}
      Policies:
        - PolicyName: call-worker
          PolicyDocument:
            Version: "2012-10-17"
            Statement:
              - {Effect: Allow, Action: lambda:InvokeFunction, Resource: !GetAtt Worker.Arn}
